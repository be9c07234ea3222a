{{- if .Values.s3.enabled }}
{{- if not (or .Values.keys.enabled .Values.s3.secretName) }}
{{- fail "set s3.secretName or keys.enabled: otherwise each gateway generates a different key" }}
{{- end }}
{{- if not (or .Values.s3.tlsSecretName .Values.s3.allowPlainHttp) }}
{{- fail "set s3.tlsSecretName, or s3.allowPlainHttp if you trust the pods' network: without TLS, it can read all objects in transit" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "star.name" . }}-s3
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.s3Labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.s3.replicas }}
  selector:
    matchLabels: {{- include "star.s3Labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "star.s3Labels" . | nindent 8 }}
      annotations: {{- include "star.annotations" . | nindent 8 }}
    spec:
      {{- include "star.pod" . | nindent 6 }}
      containers:
        - name: s3
          {{- include "star.container" . | nindent 10 }}
          args: {{ prepend .Values.s3.args "s3" | toJson }}
          env:
            - {name: STAR_S3_LISTEN, value: "{{ include "star.host" . }}:9000"}
            {{- with .Values.s3.secretName }}
            - name: STAR_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: accessKey}
            - name: STAR_S3_SECRET_KEY
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: secretKey}
            {{- end }}
            {{- if .Values.s3.tlsSecretName }}
            - {name: STAR_S3_TLS_CERT, value: /tls/tls.crt}
            - {name: STAR_S3_TLS_KEY, value: /tls/tls.key}
            {{- else }}
            - {name: STAR_S3_ALLOW_PLAIN_HTTP, value: "true"}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: admin, containerPort: 9700}
          resources: {{ toJson .Values.s3.resources }}
          volumeMounts:
            {{- include "star.mounts" . | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.s3.tlsSecretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        {{- include "star.volumes" . | nindent 8 }}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.s3.tlsSecretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "star.name" . }}-s3
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.s3Labels" . | nindent 4 }}
spec:
  type: {{ .Values.s3.serviceType }}
  selector: {{- include "star.s3Labels" . | nindent 4 }}
  ports:
    - {name: s3, port: 9000, targetPort: s3}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "star.name" . }}-s3
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.s3Labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "star.s3Labels" . | nindent 6 }}
{{- end }}
