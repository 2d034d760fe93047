{{/*
Returns JSON: "toml", the text of threefold.toml, and "references", what its pods need for it.

A secret becomes an environment variable. It cannot be a mounted file: that belongs to root, so the process reads it
through its group, and Threefold refuses a secret file that a group can read. Certificates are mounted.
*/}}
{{- define "threefold.settings" -}}
{{- $settings := deepCopy .Values.settings -}}
{{- $found := dict "references" list -}}
{{- $_ := set $settings "drill" (merge (default dict $settings.drill) (dict "reports" "/var/lib/threefold/drills")) -}}
{{- if include "threefold.hasCatchUp" . -}}
{{- $_ := set $settings.catch_up "listen" "0.0.0.0:8096" -}}
{{- end -}}
{{- include "threefold.replaceReferences" (dict "table" $settings "path" list "found" $found) -}}
{{- with .Values.databaseCa -}}
{{- $file := dict "section" "system" "source" . "volume" "database-ca" "variable" "PGSSLROOTCERT" -}}
{{- $_ := set $found "references" (append $found.references $file) -}}
{{- end -}}
{{- toJson (set $found "toml" (toToml $settings)) -}}
{{- end -}}

{{- define "threefold.hasCatchUp" -}}
{{- if (default dict .Values.settings.catch_up).token }}true{{ end -}}
{{- end -}}

{{- define "threefold.hasGuard" -}}
{{- $limit := (default dict .Values.settings.system).max_wait | default "forever" | toString | trim | lower -}}
{{- if and .Values.protect.enabled (ne $limit "forever") }}true{{ end -}}
{{- end -}}

{{/* Changes "table" in place, and appends to "found". The keys are sorted, so that equal values restart no pod. */}}
{{- define "threefold.replaceReferences" -}}
{{- range $key := keys .table | sortAlpha -}}
  {{- $value := get $.table $key -}}
  {{- $path := append $.path $key -}}
  {{- if kindIs "invalid" $value -}}
    {{- $_ := unset $.table $key -}}
  {{- else if kindIs "slice" $value -}}
    {{- range $index, $each := $value -}}
      {{- if kindIs "map" $each -}}
        {{- include "threefold.replaceReferences" (dict "table" $each "path" (append $path $index) "found" $.found) -}}
      {{- end -}}
    {{- end -}}
  {{- else if not (kindIs "map" $value) -}}
    {{- $isSecret := regexMatch "(^|_)(password|secret|token|master|wrapped|access_key|access_key_id|account_key)$" $key -}}
    {{- if and $isSecret (not (regexMatch "^(env|file):" (toString $value))) -}}
      {{- fail (printf "settings.%s is a secret; hint: write {secretName: NAME, key: KEY}" (join "." $path)) -}}
    {{- end -}}
  {{- else if or (hasKey $value "secretName") (hasKey $value "configMapName") (hasKey $value "key") -}}
    {{- include "threefold.replaceReference" (dict "table" $.table "path" $path "found" $.found) -}}
  {{- else -}}
    {{- include "threefold.replaceReferences" (dict "table" $value "path" $path "found" $.found) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "threefold.replaceReference" -}}
{{- $key := last .path -}}
{{- $source := get .table $key -}}
{{- $isFile := regexMatch "_file$|^tls_(certificate|key)$|^prices$" $key -}}
{{- if not (and $source.key (eq (len $source) 2) (or $source.secretName (and $isFile $source.configMapName))) -}}
  {{- fail (printf "invalid reference in settings.%s; hint: write {secretName: NAME, key: KEY}" (join "." .path)) -}}
{{- end -}}
{{- $name := regexReplaceAll "[^a-z0-9]" (join "-" .path | lower) "-" -}}
{{- $reference := dict "section" (first .path) "source" $source -}}
{{- if $isFile -}}
  {{- $_ := set $reference "volume" $name -}}
  {{- $_ := set .table $key (printf "/mnt/%s/%s" $name $source.key) -}}
{{- else -}}
  {{- $_ := set $reference "variable" (print "SECRET_" ($name | replace "-" "_" | upper)) -}}
  {{- $_ := set .table $key (print "env:" $reference.variable) -}}
{{- end -}}
{{- $_ := set .found "references" (append .found.references $reference) -}}
{{- end -}}

{{/* Takes a list: the root and the sections whose secrets a process reads. Returns JSON: env, mounts and volumes. */}}
{{- define "threefold.access" -}}
{{- $ := first . -}}
{{- $sections := last . -}}
{{- $env := list -}}
{{- $mounts := list (dict "name" "settings" "mountPath" "/etc/threefold" "readOnly" true) -}}
{{- $settings := dict "name" (print (include "threefold.name" $) "-settings") -}}
{{- $volumes := list (dict "name" "settings" "configMap" $settings) -}}
{{- range (include "threefold.settings" $ | fromJson).references -}}
  {{- if not (has .section $sections) -}}
  {{- else if .volume -}}
    {{- $items := list (dict "key" .source.key "path" .source.key) -}}
    {{- $volume := dict "name" .volume "configMap" (dict "name" .source.configMapName "items" $items) -}}
    {{- if .source.secretName -}}
      {{- $volume = dict "name" .volume "secret" (dict "secretName" .source.secretName "items" $items) -}}
    {{- end -}}
    {{- $volumes = append $volumes $volume -}}
    {{- $mounts = append $mounts (dict "name" .volume "mountPath" (print "/mnt/" .volume) "readOnly" true) -}}
    {{- if .variable -}}
      {{- $env = append $env (dict "name" .variable "value" (printf "/mnt/%s/%s" .volume .source.key)) -}}
    {{- end -}}
  {{- else -}}
    {{- $from := dict "secretKeyRef" (dict "name" .source.secretName "key" .source.key) -}}
    {{- $env = append $env (dict "name" .variable "valueFrom" $from) -}}
  {{- end -}}
{{- end -}}
{{- toJson (dict "env" $env "mounts" $mounts "volumes" $volumes) -}}
{{- end -}}
