# The operator's image. Each RaftKVCluster sets its nodes' image in spec.image.
image:
  repository: raftkv
  tag: dev
  # sha256:...; takes precedence over the tag.
  digest: ""
  # Defaults to Always for the tag latest, otherwise IfNotPresent.
  pullPolicy: ""
imagePullSecrets: []

# Override the chart's part of object names, or the whole name.
nameOverride: ""
fullnameOverride: ""
# Labels for all objects, and for the pod only.
commonLabels: {}
podLabels: {}

crds:
  # Installs the CustomResourceDefinition. It stays when the chart is uninstalled.
  install: true

# Namespaces to watch, with a Role in each. If empty, all are watched with a ClusterRole.
watchNamespaces: []

# Whether the operator may read Nodes and PersistentVolumes, which needs a ClusterRole: true, false, or auto for
# true unless watchNamespaces is set. It uses them to tell lost machines from full ones, and to spread members.
readNodes: auto

# Whether the platform assigns user and group IDs to the nodes' pods, as OpenShift does: true, false,
# or auto to detect it.
openshift: auto

log:
  level: info # debug, info, warning
  format: json # json, text

# Enough for 100 clusters, even if all of them are stalled (docs/sizing.md).
resources:
  requests:
    cpu: 100m
    memory: 160Mi

# Fields for the security contexts of the operator's pod and container, such as {runAsUser: 1000}. Each replaces the
# default of the same name. The defaults meet the Pod Security Standard `restricted`.
podSecurityContext: {}
securityContext: {}

nodeSelector: {}
affinity: {}
# Reschedule the operator within a minute of a node failure, instead of five.
tolerations:
  - key: node.kubernetes.io/not-ready
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
  - key: node.kubernetes.io/unreachable
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
# Additional environment variables: [{name: HTTPS_PROXY, value: ...}, {name: NO_PROXY, value: 10.96.0.0/12}]
# A pod reaches the API server by its IP address, so NO_PROXY needs that address or the Service range to exempt it.
# Calls to RaftKV nodes never use a proxy.
env: []

serviceAccount:
  # If false, the named account must exist. The roles are bound to it either way.
  create: true
  name: ""
  annotations: {}

serviceMonitor:
  # Needs the Prometheus operator.
  enabled: false
  # What its selector matches. For kube-prometheus-stack: {release: NAME_OF_ITS_RELEASE}
  labels: {}
  # How often the operator is scraped, such as 30s. Defaults to Prometheus' own interval.
  interval: ""

prometheusRule:
  # Alerting rules for the Prometheus operator, defined in files/alerts.yaml.
  enabled: false
  # As for serviceMonitor.
  labels: {}
  # Override how long an alert is pending before it fires: {RaftKVNodeDown: 10m}
  for: {}
  # Alerts to leave out: {RaftKVLearnerStuck: true}
  disabled: {}
  # The URL of your copy of docs/alerts.md. If set, each alert has a runbook_url that leads to its section.
  runbookUrl: ""

dashboards:
  # ConfigMaps with the label grafana_dashboard: "1", which Grafana's sidecar loads.
  enabled: false
  # An existing namespace that the sidecar watches. Defaults to the release's.
  namespace: ""
  # For example {grafana_folder: RaftKV}.
  annotations: {}
