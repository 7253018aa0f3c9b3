{{- /* Truncated to leave space for the metrics Service's suffix. */ -}}
{{- define "raftkv-operator.fullname" -}}
{{- $name := .Values.nameOverride | default "raftkv-operator" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 55 | trimSuffix "-" -}}
{{- else if contains $name .Release.Name -}}
{{- .Release.Name | trunc 55 | trimSuffix "-" -}}
{{- else if hasPrefix (printf "%s-" .Release.Name) $name -}}
{{- $name | trunc 55 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 55 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- /* Helm drops the defaults of a key that a values file leaves empty. */ -}}
{{- define "raftkv-operator.serviceAccountName" -}}
{{- (.Values.serviceAccount).name | default (include "raftkv-operator.fullname" .) -}}
{{- end -}}

{{- define "raftkv-operator.image" -}}
{{ .Values.image.repository }}{{ with .Values.image.tag }}:{{ . }}{{ end }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{- /* Selects the operator's pods, also in the clusters' network policies. */ -}}
{{- define "raftkv-operator.selector" -}}
app.kubernetes.io/name: raftkv-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "raftkv-operator.ownLabels" -}}
{{ include "raftkv-operator.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- /* Our labels take precedence, because selectors depend on them. */ -}}
{{- define "raftkv-operator.labels" -}}
{{- toYaml (merge (include "raftkv-operator.ownLabels" . | fromYaml) (.Values.commonLabels | default dict)) -}}
{{- end -}}

{{- /* The common labels plus those of one object: (list $ .Values.podLabels) */ -}}
{{- define "raftkv-operator.labelsAnd" -}}
{{- toYaml (merge (include "raftkv-operator.ownLabels" (first .) | fromYaml) (last . | default dict) ((first .).Values.commonLabels | default dict)) -}}
{{- end -}}

{{- /* The image sets the user, so that OpenShift can override it. */ -}}
{{- define "raftkv-operator.securityDefaults" -}}
podSecurityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{- /* The defaults of a security context, with the user's fields: (list $ "podSecurityContext") */ -}}
{{- define "raftkv-operator.securityContext" -}}
{{- $context := get (include "raftkv-operator.securityDefaults" . | fromYaml) (last .) -}}
{{- range $name, $value := index (first .).Values (last .) -}}
{{- $_ := set $context $name $value -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{- /* Permissions in each watched namespace. Secrets can only be created: patch and delete would
       return their contents. */ -}}
{{- define "raftkv-operator.rules" -}}
- apiGroups: [raftkv.io]
  resources: [raftkvclusters]
  verbs: [get, list, watch]
- apiGroups: [raftkv.io]
  resources: [raftkvclusters/status]
  verbs: [update]
# Needed for blockOwnerDeletion where OwnerReferencesPermissionEnforcement is enabled.
- apiGroups: [raftkv.io]
  resources: [raftkvclusters/finalizers]
  verbs: [update]
- apiGroups: [apps]
  resources: [deployments, statefulsets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [configmaps, serviceaccounts, services]
  verbs: [get, list, watch, create, patch]
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, patch, delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, watch, patch, delete]
- apiGroups: [""]
  resources: [events]
  verbs: [list, create]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [batch]
  resources: [cronjobs]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get, list, watch, create, delete]
- apiGroups: [monitoring.coreos.com]
  resources: [podmonitors]
  verbs: [get, list, watch, create, patch, delete]
{{- end -}}
