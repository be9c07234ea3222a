{{- /* `helm upgrade --reuse-values` ignores the defaults, so these values may be missing. */}}
{{- if (.Values.backup).enabled }}
{{- $name := include "star.name" . }}
{{- $backup := .Values.backup }}
{{- if gt (len $name) 45 }}
{{- fail "with backup.enabled, the release's name may have at most 40 characters" }}
{{- end }}
{{- if not $backup.secretName }}
{{- fail "set backup.secretName to a Secret with STAR_REPO_PASSPHRASE" }}
{{- end }}
{{- if and $backup.url (not (hasPrefix "http://" $backup.url)) (not $backup.caConfigMap) }}
{{- fail "set backup.caConfigMap: the image has no CA certificates" }}
{{- end }}
{{- if eq (empty $backup.url) (empty $backup.claimName) }}
{{- fail "set either backup.url or backup.claimName" }}
{{- end }}
{{- /* The jobs are separate, so that a failed prune cannot stop backups, and a full repository is still pruned. */}}
{{- $jobs := dict
  "init" (dict "args" (list "repo" "init") "schedule" "@yearly")
  "backup" (dict "args" (list "repo" "verify" "--quick") "first" (list "backup") "schedule" $backup.schedule)
  "verify" (dict "args" (list "repo" "verify") "schedule" $backup.verifySchedule) }}
{{- if $backup.prune.enabled }}
{{- $args := list "repo" "prune" }}
{{- range $period, $count := $backup.prune.keep }}
{{- $args = append $args (printf "--keep-%s=%d" $period (int $count)) }}
{{- end }}
{{- $_ := set $jobs "prune" (dict "args" $args "schedule" $backup.prune.schedule) }}
{{- end }}
{{- range $job, $spec := $jobs }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-{{ $job }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "star.backupLabels" $ | nindent 4 }}
spec:
  schedule: {{ quote $spec.schedule }}
  {{- if eq $job "init" }}
  # Only a template for `kubectl create job`: a repository that has vanished must not be replaced unnoticed.
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A stuck job would block all later ones.
      activeDeadlineSeconds: {{ mul ($backup.deadlineHours | default 23) (eq $job "verify" | ternary 7 1) 3600 }}
      # A further attempt resumes a backup. Together, they outlast an outage of over an hour.
      backoffLimit: {{ if $spec.first }}10{{ else }}0{{ end }}
      {{- if $spec.first }}
      # A failed verification must not repeat the backup.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {containerName: repo, operator: NotIn, values: [0]}
      {{- end }}
      template:
        metadata:
          labels: {{- include "star.backupLabels" $ | nindent 12 }}
          annotations: {{ toJson $.Values.podAnnotations }}
        spec:
          {{- include "star.pod" $ | nindent 10 }}
          restartPolicy: Never
          {{- with $spec.first }}
          initContainers:
            - name: backup
              args: {{ toJson . }}
              {{- include "star.backupContainer" $ | nindent 14 }}
                {{- include "star.mounts" $ | nindent 16 }}
          {{- end }}
          containers:
            - name: repo
              args: {{ toJson $spec.args }}
              {{- include "star.backupContainer" $ | nindent 14 }}
              {{- if ne $job "init" }}
                {{- /* A verification records damage in the cluster, and a prune asks it for the time. */}}
                {{- include "star.mounts" $ | nindent 16 }}
              {{- end }}
          volumes:
            {{- if ne $job "init" }}
            {{- include "star.volumes" $ | nindent 12 }}
            {{- end }}
            - {name: tmp, emptyDir: {}}
            {{- with $backup.claimName }}
            - name: repository
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
            {{- with $backup.caConfigMap }}
            - name: ca
              configMap: {name: {{ quote . }}}
            {{- end }}
{{- end }}
{{- end }}
