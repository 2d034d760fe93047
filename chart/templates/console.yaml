{{- if (default dict .Values.console).enabled }}
{{- $console := .Values.console }}
{{- $selector := include "threefold.selector" (list . "console") }}
{{- $toml := (include "threefold.settings" . | fromJson).toml }}
{{- $access := include "threefold.access" (list . (list "system" "keys" "store" "records" "console")) | fromJson }}
{{- $env := list (dict "name" "TMPDIR" "value" "/var/lib/threefold") }}
{{- $env = append $env (dict "name" "THREEFOLD_SYSTEM__GUARD_DIR" "value" "/var/lib/threefold/guard") }}
{{- if not (default dict .Values.settings.records).audit }}
{{- $env = append $env (dict "name" "THREEFOLD_RECORDS__AUDIT" "value" "/var/lib/threefold/records-audit.jsonl") }}
{{- end }}
{{- $_ := set $access "env" (concat $access.env $env) }}
{{- $isPublic := (default dict .Values.settings.console).public_url }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "threefold.metadata" (list . "console") | nindent 2 }}
spec:
  replicas: 1
  serviceName: {{ include "threefold.name" . }}-console
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "threefold.podLabels" (list . "console") | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/settings" (sha256sum $toml)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "threefold.pod" (list . $console) | nindent 6 }}
      containers:
        - name: console
          args: [console, "--listen={{ $isPublic | empty | ternary "127.0.0.1" "0.0.0.0" }}:8085"]
          {{- if $isPublic }}
          ports:
            - {name: console, containerPort: 8085}
          readinessProbe:
            tcpSocket: {port: 8085}
          {{- end }}
          {{- include "threefold.container" (list . $console $access) | nindent 10 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- toYaml $access.volumes | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: work
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $console.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote $console.size }}
{{- if $isPublic }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "threefold.metadata" (list . "console") | nindent 2 }}
  annotations:
    {{- toYaml $console.service.annotations | nindent 4 }}
spec:
  type: {{ $console.service.type }}
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: console, port: {{ $console.service.port }}, targetPort: console}
{{- end }}
{{- end }}
