# Gives each server its DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "star.name" . }}-servers
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.serverLabels" . | nindent 4 }}
spec:
  clusterIP: None
  # Servers must reach each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "star.serverLabels" . | nindent 4 }}
  ports:
    - {name: star, port: 7000, targetPort: star}
---
# Leads clients to a ready server, from which they learn the others.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "star.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.serverLabels" . | nindent 4 }}
spec:
  selector: {{- include "star.serverLabels" . | nindent 4 }}
  ports:
    - {name: star, port: 7000, targetPort: star}
    - {name: admin, port: 9700, targetPort: admin}
