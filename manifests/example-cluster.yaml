# A three-node cluster, which serves only kubectl exec and port-forward. To let applications in, see
# docs/kubernetes.md#use-it. For all other fields and their defaults, run:
# kubectl explain raftkvcluster.spec
apiVersion: raftkv.io/v1
kind: RaftKVCluster
metadata:
  name: demo
spec:
  replicas: 3
  image: raftkv:dev
  storage:
    size: 1Gi
  # See docs/sizing.md#size-the-memory.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
