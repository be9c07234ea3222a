apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "star.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.labels" . | nindent 4 }}
data:
  config.toml: |
    {{- include "star.config" . | trim | nindent 4 }}
