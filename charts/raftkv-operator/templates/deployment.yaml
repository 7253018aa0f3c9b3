apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "raftkv-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "raftkv-operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftkv-operator.labelsAnd" (list . .Values.podLabels) | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "raftkv-operator.serviceAccountName" . }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: 20
      securityContext:
        {{- include "raftkv-operator.securityContext" (list . "podSecurityContext") | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "raftkv-operator.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [raftkv-operator]
          env:
            - name: RAFTKV_OPERATOR_NAMESPACES
              value: {{ join "," .Values.watchNamespaces | quote }}
            - name: RAFTKV_OPERATOR_OWN_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTKV_OPERATOR_RELEASE
              value: {{ .Release.Name | quote }}
            - name: RAFTKV_OPERATOR_OPENSHIFT
              value: {{ hasKey .Values "openshift" | ternary .Values.openshift "auto" | quote }}
            - name: RAFTKV_OPERATOR_IDENTITY
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RAFTKV_OPERATOR_METRICS_ADDR
              value: 0.0.0.0:8080
            - name: RAFTKV_OPERATOR_LOG_LEVEL
              value: {{ .Values.log.level | quote }}
            - name: RAFTKV_OPERATOR_LOG_FORMAT
              value: {{ .Values.log.format | quote }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            # No emptyDir: `kubectl drain` and the cluster autoscaler would refuse to evict the pod.
            - name: TMPDIR
              value: /dev/shm
          ports:
            - name: metrics
              containerPort: 8080
          # Startup is slow on a busy machine, and the liveness probe would keep killing it.
          startupProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 2
          securityContext:
            {{- include "raftkv-operator.securityContext" (list . "securityContext") | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
