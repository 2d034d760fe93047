{{- /* The jobs of threefold/host/up/job_schedule.py. Each starts within "hours" after "hour". */ -}}
{{- define "threefold.jobs" -}}
snapshot: {args: [snapshot], day: "*", hour: 0, hours: 4}
prune: {args: [prune], day: "*", hour: 5, hours: 2}
scrub: {args: [store, scrub, --rate, 20MB/s], day: "1", hour: 8, hours: 16}
drill: {args: [drill, run, --if-due], day: "*", hour: 1, hours: 3}
{{- end -}}

{{- if .Values.protect.enabled }}
{{- $access := include "threefold.access" (list . (list "system" "keys" "store")) | fromJson }}
{{- $_ := set $access "env" (append $access.env (dict "name" "TMPDIR" "value" "/var/lib/threefold")) }}
{{- range $name, $job := include "threefold.jobs" . | fromYaml }}
{{- $own := get $.Values.jobs $name }}
{{- if $own.enabled }}
{{- $offset := mod (print (default dict $.Values.settings.system).name " " $name | adler32sum) (mul $job.hours 60) }}
{{- $schedule := printf "%d %d %s * *" (mod $offset 60) (add $job.hour (div $offset 60)) $job.day }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "threefold.metadata" (list $ $name) | nindent 2 }}
spec:
  schedule: {{ default $schedule $own.schedule | quote }}
  {{- with $.Values.jobs.timeZone }}
  timeZone: {{ quote . }}
  {{- end }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: {{ $own.retries }}
      template:
        metadata:
          labels:
            {{- include "threefold.podLabels" (list $ $name) | nindent 12 }}
          annotations:
            {{- toYaml $.Values.podAnnotations | nindent 12 }}
        spec:
          {{- include "threefold.pod" (list $ $own) | nindent 10 }}
          hostname: {{ include "threefold.name" $ }}-{{ $name }}  # the stores list each run under the same name
          restartPolicy: Never
          containers:
            - name: {{ $name }}
              args: {{ toJson $job.args }}
              {{- include "threefold.container" (list $ $own $access) | nindent 14 }}
          volumes:
            - {{ merge (dict "name" "work") (default (dict "emptyDir" dict) $own.workVolume) | toJson }}
            - {name: tmp, emptyDir: {}}
            {{- toYaml $access.volumes | nindent 12 }}
{{- end }}
{{- end }}
{{- end }}
