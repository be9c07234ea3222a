apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "star.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.serverLabels" . | nindent 4 }}
spec:
  serviceName: {{ include "star.name" . }}-servers
  replicas: {{ .Values.servers }}
  # The first start needs all servers, and so does the start after a full stop.
  podManagementPolicy: Parallel
  # A server is not ready while its peers have another protocol number, so a rolling update would stop at its first pod.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "star.serverLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "star.serverLabels" . | nindent 8 }}
      annotations: {{- include "star.annotations" . | nindent 8 }}
    spec:
      {{- include "star.pod" . | nindent 6 }}
      {{- if .Values.oneServerPerNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "star.serverLabels" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ quote .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.required }}
          labelSelector:
            matchLabels: {{- include "star.serverLabels" . | nindent 14 }}
      containers:
        - name: star
          {{- include "star.container" . | nindent 10 }}
          args: [serve, --name, $(POD_NAME)]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Empty if the pod lacks the label. The server is then a zone of its own.
            - name: STAR_SERVER__ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ .Values.zones.label }}']"}
          ports:
            - {name: star, containerPort: 7000}
            - {name: admin, containerPort: 9700}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "star.mounts" . | nindent 12 }}
            - {name: data, mountPath: /data}
            - {name: shm, mountPath: /dev/shm}
            - {name: disks, mountPath: /var/tmp}
      volumes:
        {{- include "star.volumes" . | nindent 8 }}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}
        # Records which disk holds the data. It outlasts a reboot of the node, after which a local disk may be missing.
        - {name: disks, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "star.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "star.serverLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "star.serverLabels" . | nindent 6 }}
