{{- /* Extends the built-in roles; admin includes edit, and edit includes view. Nobody but the operator
       may write the status, which holds the cluster's CA and its member IDs. */ -}}
{{- define "raftkv-operator.userRoles" }}
{{- $verbs := dict "view" "get, list, watch" "edit" "get, list, watch, create, update, patch, delete, deletecollection" }}
{{- range $role, $granted := $verbs }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "raftkv-operator.fullname" $ }}-{{ $role }}
  labels:
    {{- include "raftkv-operator.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
    {{- if eq $role "edit" }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- end }}
rules:
  - apiGroups: [raftkv.io]
    resources: [raftkvclusters, raftkvclusters/scale]
    verbs: [{{ $granted }}]
{{- end }}
{{- end }}

{{- /* Rejects misspelled fields. The CRD cannot, because it keeps the fields of later versions. */ -}}
{{- define "raftkv-operator.fieldPolicy" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "raftkv-operator.fullname" . }}-fields
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [raftkv.io]
        apiVersions: [v1alpha1, v1]
        operations: [CREATE, UPDATE]
        resources: [raftkvclusters]
  validations:
    {{- .Files.Get "files/known-fields.yaml" | fromYamlArray | toYaml | nindent 4 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "raftkv-operator.fullname" . }}-fields
  labels:
    {{- include "raftkv-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ include "raftkv-operator.fullname" . }}-fields
  validationActions: [Deny]
  {{- with .Values.watchNamespaces }}
  matchResources:
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: In
          values: {{ toJson . }}
  {{- end }}
{{- end }}
