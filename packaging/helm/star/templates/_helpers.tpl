{{/* The prefix of all names. Kubernetes appends 11 characters to it in a label of at most 63. */}}
{{- define "star.name" -}}
{{- $name := ternary .Release.Name (printf "%s-star" .Release.Name) (contains "star" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail "the release's name must begin with a letter, and have at most 47 letters, digits or hyphens" -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "star.labels" -}}
app.kubernetes.io/name: star
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "star.serverLabels" -}}
{{ include "star.labels" . }}
app.kubernetes.io/component: server
{{- end -}}

{{- define "star.s3Labels" -}}
{{ include "star.labels" . }}
app.kubernetes.io/component: s3
{{- end -}}

{{- define "star.backupLabels" -}}
{{ include "star.labels" . }}
app.kubernetes.io/component: backup
{{- end -}}

{{- define "star.applyLabels" -}}
{{ include "star.labels" . }}
app.kubernetes.io/component: apply
{{- end -}}

{{- define "star.host" -}}
{{ ternary "[::]" .Values.listen (eq .Values.listen "::") }}
{{- end -}}

{{/* config.toml. Values are written as JSON, because toToml can turn integers into floats. */}}
{{- define "star.config" -}}
{{- $name := include "star.name" . -}}
{{- range list "cluster.servers" "cluster.listen" "cluster.keys_directory" "cluster.open" "admin.listen" "service.directory" "journal.directory" "control.directory" -}}
{{- $path := splitList "." . -}}
{{- if hasKey (get $.Values.config (first $path) | default dict) (last $path) -}}
{{- fail (printf "remove config.%s: the chart sets it" .) -}}
{{- end -}}
{{- end -}}
{{- $fixed := dict
  "cluster" (dict "listen" .Values.listen "keys_directory" "/keys" "open" (not .Values.keys.enabled))
  "admin" (dict "listen" (printf "%s:9700" (include "star.host" .)))
  "service" (dict "directory" "/data") -}}
{{- range $section, $settings := mergeOverwrite (deepCopy .Values.config) $fixed }}
[{{ $section }}]
{{- range $key, $value := $settings }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- if eq $section "cluster" }}
servers = [
{{- range until (int $.Values.servers) }}
  { name = "{{ $name }}-{{ . }}", addr = "{{ $name }}-{{ . }}.{{ $name }}-servers.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:7000" },
{{- end }}
]
{{- end }}
{{- end }}
{{- end -}}

{{/* The checksum restarts the pods when the configuration changes. */}}
{{- define "star.annotations" -}}
{{ merge (dict "checksum/config" (include "star.config" . | sha256sum)) .Values.podAnnotations | toYaml }}
{{- end -}}

{{/* The rest is what the pods of servers, gateways and jobs share. */}}
{{- define "star.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 60
# The servers' names are complete, so the resolver need not try the search domains first.
dnsConfig:
  options: [{name: ndots, value: "2"}]
securityContext: {{ toJson .Values.podSecurityContext }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end -}}

{{- define "star.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* It ends with the mounts, so that the caller can add some. */}}
{{- define "star.backupContainer" -}}
{{ include "star.image" . }}
envFrom:
  - secretRef: {name: {{ quote .Values.backup.secretName }}}
env:
  # The root of a volume may have lost+found, and a new repository must be empty.
  - {name: STAR_REPO, value: {{ .Values.backup.url | default "/backup/repository" | quote }}}
  - {name: TMPDIR, value: /tmp}
  {{- if .Values.backup.caConfigMap }}
  - {name: AWS_CA_BUNDLE, value: /ca/ca.crt}
  {{- end }}
resources: {{ toJson .Values.backup.resources }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.backup.claimName }}
  - {name: repository, mountPath: /backup}
  {{- end }}
  {{- if .Values.backup.caConfigMap }}
  - {name: ca, mountPath: /ca, readOnly: true}
  {{- end }}
{{- end -}}

{{- define "star.container" -}}
{{ include "star.image" . }}
# /livez also answers while a server replays its journal or waits for its peers, so there is no startup probe.
livenessProbe:
  httpGet: {path: /livez, port: admin}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: admin}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 2
{{- end -}}

{{- define "star.mounts" -}}
- {name: config, mountPath: /etc/star, readOnly: true}
{{- if .Values.keys.enabled }}
- {name: keys, mountPath: /keys, readOnly: true}
{{- end }}
{{- end -}}

{{- define "star.volumes" -}}
- name: config
  configMap: {name: {{ include "star.name" . }}}
{{- if .Values.keys.enabled }}
- name: keys
  secret:
    secretName: {{ quote .Values.keys.secretName }}
    defaultMode: 0440
    # Without this list, a Secret with other files would fail only in the pod.
    items:
      {{- range .Values.keys.files }}
      - {key: {{ quote . }}, path: {{ quote . }}}
      {{- end }}
{{- end }}
{{- end -}}
