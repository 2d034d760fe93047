{{- if include "threefold.hasGuard" . }}
{{- /* A release that is upgraded with --reuse-values has no values for the guard. */}}
{{- $guard := merge (deepCopy (default dict .Values.guard)) (dict "size" "1Gi" "resources" dict) }}
{{- $selector := include "threefold.selector" (list . "guard") }}
{{- $toml := (include "threefold.settings" . | fromJson).toml }}
{{- $access := include "threefold.access" (list . (list "system" "keys" "store" "alerts")) | fromJson }}
{{- $folder := dict "name" "THREEFOLD_SYSTEM__GUARD_DIR" "value" "/var/lib/threefold/guard" }}
{{- $_ := set $access "env" (append $access.env $folder) }}
# The guard has a pod of its own, because it acts when the DRaaS servers fail.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "threefold.metadata" (list . "guard") | nindent 2 }}
spec:
  replicas: 1
  serviceName: {{ include "threefold.name" . }}-guard
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "threefold.podLabels" (list . "guard") | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/settings" (sha256sum $toml)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "threefold.pod" (list . $guard) | nindent 6 }}
      containers:
        - name: guard
          args: [guard]
          {{- include "threefold.container" (list . $guard $access) | nindent 10 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- toYaml $access.volumes | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: work
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $guard.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote $guard.size }}
{{- end }}
