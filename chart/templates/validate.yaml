{{- /* Reports all missing values at once. values.schema.json checks types and names. */ -}}
{{- $settings := .Values.settings -}}
{{- $storage := .Values.storage -}}
{{- $faults := list -}}
{{- if not .Values.image.repository -}}
  {{- $faults = append $faults "image.repository is required; hint: build the Containerfile, and name that image" -}}
{{- end -}}
{{- if .Values.protect.enabled -}}
  {{- range $path := list "system.name" "system.dsn" "keys.master" -}}
    {{- $keys := splitList "." $path -}}
    {{- if not (get (get $settings (first $keys) | default dict) (last $keys)) -}}
      {{- $faults = append $faults (printf "settings.%s is required; hint: start from a file in examples/" $path) -}}
    {{- end -}}
  {{- end -}}
  {{- if not (has (len (default list $settings.store)) (list 3 4)) -}}
    {{- $faults = append $faults "settings.store needs three stores; hint: start from a file in examples/" -}}
  {{- end -}}
  {{- if regexMatch "\\bpassword\\s*=|://[^/@]*:[^/@]*@" ((default dict $settings.system).dsn | default "") -}}
    {{- $faults = append $faults "settings.system.dsn contains a password; hint: use settings.system.password" -}}
  {{- end -}}
  {{- if (default dict $settings.failover).without_quorum | toString | lower | contains "spool" -}}
    {{- $faults = append $faults "settings.failover.without_quorum cannot be spool: a deleted pod would lose saves; hint: remove it" -}}
  {{- end -}}
  {{- if and (include "threefold.hasCatchUp" .) (not (or $settings.catch_up.tls_certificate $settings.catch_up.allow_http)) -}}
    {{- $faults = append $faults "settings.catch_up.tls_certificate is required; hint: to send WAL unencrypted, set settings.catch_up.allow_http" -}}
  {{- end -}}
  {{- if and (include "threefold.hasGuard" .) (include "threefold.hasCatchUp" .) -}}
    {{- $faults = append $faults "settings.system.max_wait cannot be used with settings.catch_up: a former primary is stopped only by its waiting commits; hint: remove one" -}}
  {{- end -}}
{{- else if not $storage.enabled -}}
  {{- $faults = append $faults "nothing to install; hint: set protect.enabled or storage.enabled" -}}
{{- end -}}
{{- if (default dict .Values.console).enabled -}}
  {{- $console := default dict $settings.console -}}
  {{- if not .Values.protect.enabled -}}
    {{- $faults = append $faults "the console needs the settings; hint: set protect.enabled" -}}
  {{- end -}}
  {{- if and $console.public_url (not (or $console.tls_certificate $console.behind_proxy)) -}}
    {{- $faults = append $faults "settings.console.tls_certificate is required with public_url; hint: behind a proxy with TLS, set settings.console.behind_proxy" -}}
  {{- end -}}
{{- end -}}
{{- if and $storage.enabled (not $storage.credentialsSecret) -}}
  {{- $faults = append $faults "storage.credentialsSecret is required; hint: name a Secret with access-key-id and secret-access-key" -}}
{{- end -}}
{{- if and $storage.enabled (not $storage.tlsSecret) (not $storage.allowHttp) -}}
  {{- $faults = append $faults "storage.tlsSecret is required; hint: behind a proxy with TLS, set storage.allowHttp" -}}
{{- end -}}
{{- if and .Values.metrics.rules (not (fromYaml .Values.metrics.rules).groups) -}}
  {{- $faults = append $faults "invalid metrics.rules; hint: give the output of `threefold alerts rules` with --set-file" -}}
{{- end -}}
{{- with $faults -}}
  {{- fail (print "\n" (join "\n" .)) -}}
{{- end -}}
