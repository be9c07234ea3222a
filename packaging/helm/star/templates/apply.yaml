{{- /* `helm upgrade --reuse-values` ignores the defaults, so these values may be missing. */}}
{{- if (.Values.apply).file }}
{{- $name := printf "%s-apply" (include "star.name" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.applyLabels" . | nindent 4 }}
data:
  site.toml: {{ quote .Values.apply.file }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.applyLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # The Job stays until the next run, because its log has the difference.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # A further attempt continues where a restarting server has stopped one.
  backoffLimit: 3
  # It cannot help with an invalid file.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: apply, operator: In, values: [2]}
  template:
    metadata:
      labels: {{- include "star.applyLabels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "star.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: apply
          {{- include "star.image" . | nindent 10 }}
          args: [apply, /site/site.toml, --timeout=4min{{ if .Values.apply.prune }}, --prune{{ end }}]
          {{- with .Values.apply.secretNames }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          {{- end }}
          resources: {{ .Values.apply.resources | default dict | toJson }}
          volumeMounts:
            {{- include "star.mounts" . | nindent 12 }}
            - {name: site, mountPath: /site, readOnly: true}
      volumes:
        {{- include "star.volumes" . | nindent 8 }}
        - name: site
          configMap: {name: {{ $name }}}
{{- end }}
