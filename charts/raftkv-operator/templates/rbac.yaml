{{- $fullname := include "raftkv-operator.fullname" . }}
# Leader election: this release's Lease, and the common one that operators without a release name use.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $fullname }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [raftkv-operator, raftkv-operator.{{ .Release.Name }}]
    verbs: [get, update]
  # The operator authenticates to each cluster with a separate token of its own account.
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [{{ include "raftkv-operator.serviceAccountName" . }}]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $fullname }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $fullname }}-lease
subjects:
  - kind: ServiceAccount
    name: {{ include "raftkv-operator.serviceAccountName" $ }}
    namespace: {{ .Release.Namespace }}
{{- if .Values.watchNamespaces }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $fullname }}
  namespace: {{ . }}
  labels:
    {{- include "raftkv-operator.labels" $ | nindent 4 }}
rules:
  {{- include "raftkv-operator.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $fullname }}
  namespace: {{ . }}
  labels:
    {{- include "raftkv-operator.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $fullname }}
subjects:
  - kind: ServiceAccount
    name: {{ include "raftkv-operator.serviceAccountName" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- else }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $fullname }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
rules:
  {{- include "raftkv-operator.rules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $fullname }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $fullname }}
subjects:
  - kind: ServiceAccount
    name: {{ include "raftkv-operator.serviceAccountName" $ }}
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- $readNodes := toString .Values.readNodes }}
{{- if or (eq $readNodes "true") (and (ne $readNodes "false") (not .Values.watchNamespaces)) }}
---
# Named after the namespace too, because releases in different namespaces may share their name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $fullname }}-nodes-{{ .Release.Namespace }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $fullname }}-nodes-{{ .Release.Namespace }}
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $fullname }}-nodes-{{ .Release.Namespace }}
subjects:
  - kind: ServiceAccount
    name: {{ include "raftkv-operator.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
