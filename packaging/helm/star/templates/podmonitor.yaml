{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "star.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules expect the job `star`, which is this label's value.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "star.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      interval: {{ .Values.podMonitor.interval }}
{{- end }}
