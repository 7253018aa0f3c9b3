{{- $ownsCrd := false }}
{{- if .Values.crds.install }}
{{- /* The CRD outlives its release, and Helm refuses to adopt another release's objects. A release with
       a different name therefore skips the CRD if it is identical. */ -}}
{{- $crd := .Files.Get "files/raftkvclusters.yaml" }}
{{- $name := ($crd | fromYaml).metadata.name }}
{{- $live := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name | default dict }}
{{- $notes := dig "metadata" "annotations" dict $live }}
{{- $owner := printf "%s/%s" (get $notes "meta.helm.sh/release-namespace") (get $notes "meta.helm.sh/release-name") }}
{{- $isOurs := eq $owner (printf "%s/%s" .Release.Namespace .Release.Name) }}
{{- $isSame := eq (get $notes "raftkv.io/schema") (get ($crd | fromYaml).metadata.annotations "raftkv.io/schema") }}
{{- $ownsCrd = or $isOurs (not $isSame) }}
{{- if $ownsCrd }}
{{ $crd }}
{{- end }}
{{- end }}
{{- /* A release that is limited to namespaces may have no right to create cluster-wide objects. */ -}}
{{- if or $ownsCrd (not .Values.watchNamespaces) }}
{{- include "raftkv-operator.userRoles" . }}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- include "raftkv-operator.fieldPolicy" . }}
{{- end }}
{{- end }}
