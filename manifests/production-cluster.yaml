# A cluster for production. docs/production.md has the steps before and after you apply it.

# Administrators create their tokens for this account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo-admin
automountServiceAccountToken: false
---
# The backup pods run as this account. A cloud identity for the bucket is bound to it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo-backup
automountServiceAccountToken: false
---
apiVersion: raftkv.io/v1
kind: RaftKVCluster
metadata:
  name: demo
spec:
  image: raftkv:dev
  replicas: 3

  # There is no CPU limit, because throttling causes elections.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 1Gi}

  storage:
    # storageClassName: fast
    size: 8Gi
    # The limit for keys, values and history. If you raise it, raise the size and the memory too:
    # see docs/sizing.md.
    quota: 512Mi

  podTemplate:
    # A member stays Pending rather than share a zone, whose loss would then stop the cluster.
    topologySpreadConstraints:
      - topologyKey: topology.kubernetes.io/zone
        minDomains: 3
        maxSkew: 1
        whenUnsatisfiable: DoNotSchedule
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: raftkv
            app.kubernetes.io/instance: demo
            app.kubernetes.io/component: node

  # Each application needs an entry in access. One in another namespace also needs an entry in
  # clientFrom: see docs/connect.md.
  tls:
    mode: Required
  access:
    - {serviceAccount: demo-admin, role: admin}
  networkPolicy:
    clientFrom:
      - podSelector: {} # all pods of this namespace

  # A daily backup, and an archive of every change, which can restore any time in the last 14 days.
  backup:
    to: s3://BUCKET/raftkv
    continuous: true
    keepFor: 14d
    secretName: backup-store
    serviceAccountName: demo-backup

  # A cluster that is created without volumes gets the newest state in its own backups. If there
  # are none, as on the first day, it waits until you confirm that it may start empty.
  restore: {}

  # Without the Prometheus operator, delete everything from here to the end.
  monitoring:
    podMonitor: true
  override:
    podMonitor:
      metadata:
        labels: {release: prometheus} # the Helm release of kube-prometheus-stack
