# Made from operator/raftkv_operator/model/api.py by `make manifests`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: raftkvclusters.raftkv.io
  annotations:
    helm.sh/resource-policy: keep
    raftkv.io/schema: 8b4642819050e512
  labels:
    app.kubernetes.io/name: raftkv-operator
spec:
  group: raftkv.io
  scope: Namespaced
  names:
    kind: RaftKVCluster
    listKind: RaftKVClusterList
    plural: raftkvclusters
    singular: raftkvcluster
    shortNames:
    - rkv
    categories:
    - all
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
      scale:
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
        labelSelectorPath: .status.selector
    additionalPrinterColumns:
    - name: Replicas
      type: integer
      jsonPath: .spec.replicas
    - name: Ready
      type: integer
      jsonPath: .status.readyReplicas
    - name: Leader
      type: string
      jsonPath: .status.leader
    - name: Term
      type: integer
      jsonPath: .status.term
    - name: Tolerance
      type: integer
      jsonPath: .status.faultTolerance
    - name: Image
      type: string
      jsonPath: .spec.image
    - name: Status
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    - name: Message
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].message
      priority: 1
    schema:
      openAPIV3Schema:
        type: object
        description: 'A replicated key-value store: Raft nodes on persistent volumes.'
        required:
        - spec
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && size(self.metadata.name)
            <= 40
          message: 'the name must be a DNS label of at most 40 characters that starts with a letter: pods,
            services and labels are named after it'
        - rule: '!self.metadata.name.endsWith(''-peers'')'
          message: 'the name must not end in ''-peers'': another cluster''s headless service may be named
            so'
        - rule: '!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && has(self.status.clusterID)
            && (self.status.clusterID == oldSelf.status.clusterID || (has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom)
            && self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))'
          message: status.clusterID cannot be changed once it is set
        - rule: quantity(self.spec.storage.size).compareTo(quantity(oldSelf.spec.storage.size)) >= 0 ||
            (has(oldSelf.status) && has(oldSelf.status.storageSize) && quantity(self.spec.storage.size).compareTo(quantity(oldSelf.status.storageSize))
            >= 0)
          message: 'storage.size may only grow: a volume cannot be made smaller'
        - rule: (has(oldSelf.status) && has(oldSelf.status.storageSize) && oldSelf.status.storageSize
            == '0') || (has(self.spec.storage.storageClassName) == has(oldSelf.spec.storage.storageClassName)
            && (!has(self.spec.storage.storageClassName) || self.spec.storage.storageClassName == oldSelf.spec.storage.storageClassName))
          message: 'storage.storageClassName cannot be changed: existing volumes stay where they are'
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            type: object
            description: What the user wants.
            properties:
              replicas:
                type: integer
                format: int64
                description: Voters, 0 to 9. 0 stops the pods and keeps the data.
                x-kubernetes-validations:
                - rule: self >= 0 && self <= 9
                  message: 'replicas must be between 0 (hibernate) and 9: more voters make every write
                    slower and protect no better'
                default: 3
              image:
                type: string
                minLength: 1
                maxLength: 512
                description: The image of the nodes.
              storage:
                type: object
                description: Where the nodes keep their data, and how much of it.
                properties:
                  size:
                    type: string
                    pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$
                    maxLength: 32
                    description: Size of each node's volume. May only grow.
                    default: 1Gi
                  storageClassName:
                    type: string
                    nullable: true
                    description: 'Storage class; left out: the default one. Immutable.'
                  whenScaled:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: The claim of a member that was scaled away.
                    default: Retain
                  whenDeleted:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: All claims, when this object is deleted.
                    default: Retain
                  quota:
                    type: string
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$') && quantity(self).compareTo(quantity('1Mi'))
                        >= 0 && quantity(self).compareTo(quantity('32Gi')) <= 0
                      message: must be a size from 1Mi to 32Gi, such as 4Gi
                    nullable: true
                    description: 'Quota of the store: beyond this size of keys and values, only what makes
                      room is accepted. Left out: what the volume bears, 2Gi at most. A change restarts
                      the pods one by one.'
                  historyRetention:
                    type: string
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^([0-9]+h)?([0-9]+m)?([0-9]+s)?$') && size(self) > 1 && duration(self)
                        >= duration('1s') && duration(self) <= duration('168h')
                      message: must be a time from 1s to 168h, such as 10m or 1h30m
                    nullable: true
                    description: 'How long the history is kept: replaced and removed values can be read
                      and watched for this time, such as 10m, which is the default. A change restarts
                      the pods one by one.'
                x-kubernetes-validations:
                - rule: '!has(self.quota) || !isQuantity(self.quota) || quantity(self.size).compareTo(quantity(''200Mi'').add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)))
                    >= 0'
                  message: 'storage.quota is too large for storage.size: a volume needs room for four
                    times the quota and 200Mi, or it runs full'
                default:
                  size: 1Gi
                  whenScaled: Retain
                  whenDeleted: Retain
              resources:
                type: object
                description: 'Resources of each node''s container. No CPU limit by default: throttling
                  costs elections.'
                properties:
                  requests:
                    type: object
                    additionalProperties:
                      anyOf:
                      - type: integer
                      - type: string
                      x-kubernetes-int-or-string: true
                    default:
                      cpu: 100m
                      memory: 128Mi
                  limits:
                    type: object
                    additionalProperties:
                      anyOf:
                      - type: integer
                      - type: string
                      x-kubernetes-int-or-string: true
                default:
                  requests:
                    cpu: 100m
                    memory: 128Mi
              raft:
                type: object
                description: Timing of the consensus.
                properties:
                  heartbeatIntervalMs:
                    type: integer
                    format: int64
                    minimum: 10
                    maximum: 10000
                    description: Between a leader's heartbeats.
                    default: 80
                  electionTimeoutMs:
                    type: integer
                    format: int64
                    minimum: 50
                    maximum: 60000
                    description: Silence after which a follower campaigns.
                    default: 300
                  snapshotMinBytes:
                    type: string
                    pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$
                    maxLength: 32
                    description: A node makes a snapshot when its log has grown by so much.
                    default: 64Mi
                x-kubernetes-validations:
                - rule: self.electionTimeoutMs >= 3 * self.heartbeatIntervalMs
                  message: 'raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs:
                    with less, a single late heartbeat starts an election'
                default:
                  heartbeatIntervalMs: 80
                  electionTimeoutMs: 300
                  snapshotMinBytes: 64Mi
              service:
                type: object
                description: The client Service.
                properties:
                  type:
                    type: string
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    default: ClusterIP
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                default:
                  type: ClusterIP
              podTemplate:
                type: object
                description: Additions to the pods. Affinity and spread constraints replace the defaults.
                properties:
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                  affinity:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nodeSelector:
                    type: object
                    additionalProperties:
                      type: string
                  tolerations:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  topologySpreadConstraints:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  priorityClassName:
                    type: string
              restartAt:
                type: string
                nullable: true
                description: A new value is a rolling restart.
                format: date-time
              podDisruptionBudget:
                type: object
                description: Whether evictions are limited to what the quorum can spare.
                properties:
                  enabled:
                    type: boolean
                    default: true
                default:
                  enabled: true
              nodeFailure:
                type: object
                description: What to do about a pod that is lost with its machine.
                properties:
                  replaceAfter:
                    type: string
                    pattern: ^([0-9]+h)?([0-9]+m)?([0-9]+s)?$
                    minLength: 2
                    maxLength: 32
                    nullable: true
                    description: Replace the member after this time, such as 10m; null only reports.
                  maxPerHour:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 60
                    default: 1
                x-kubernetes-validations:
                - rule: '!has(self.replaceAfter) || dyn(self.replaceAfter) == null || duration(self.replaceAfter)
                    >= duration(''10s'')'
                  message: 'nodeFailure.replaceAfter must be at least 10s: a machine that is only slow
                    to answer keeps its member'
                default:
                  maxPerHour: 1
              networkPolicy:
                type: object
                description: Who may connect. Empty lists allow everyone; peers and admin calls are always
                  limited.
                properties:
                  enabled:
                    type: boolean
                    default: true
                  clientFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to port 7400.
                  metricsFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to port 7402.
                default:
                  enabled: true
              imagePullPolicy:
                type: string
                enum:
                - Always
                - IfNotPresent
                - Never
                description: 'Left out: Always for the tag latest, else IfNotPresent.'
              imagePullSecrets:
                type: array
                items:
                  type: object
                  description: A Secret in the same namespace.
                  properties:
                    name:
                      type: string
                  required:
                  - name
              monitoring:
                type: object
                description: Objects for the Prometheus operator.
                properties:
                  podMonitor:
                    type: boolean
                    default: false
                default:
                  podMonitor: false
              backup:
                type: object
                description: Copies of the whole store. Each is restored for a try before it counts.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with the credentials of the store. Its keys become environment
                      variables, such as AWS_ACCESS_KEY_ID, and files in /etc/raftkv/backup.
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: 'Instead of a Secret: who the cloud takes the pods for.'
                  to:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    description: s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or pvc://CLAIM/FOLDER
                      for a volume claim of this namespace.
                  schedule:
                    type: string
                    maxLength: 100
                    x-kubernetes-validations:
                    - rule: self.matches('^(@[a-z]+( [0-9hms]+)?|\\S+( +\\S+){4})$')
                      message: must be a schedule as of a CronJob, such as '17 3 * * *'
                    nullable: true
                    description: 'As in a CronJob, in UTC. Left out: daily, soon after three.'
                  keep:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 10000
                    description: How many verified backups are kept.
                    default: 14
                  continuous:
                    type: boolean
                    description: Keep every change between two backups, too, so that any moment can be
                      restored. That takes a pod that runs all the time.
                    default: false
                required:
                - to
                nullable: true
              restore:
                type: object
                description: Read only when the cluster is founded; may stay for ever. Data that is found
                  wins.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with the credentials of the store. Its keys become environment
                      variables, such as AWS_ACCESS_KEY_ID, and files in /etc/raftkv/backup.
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: 'Instead of a Secret: who the cloud takes the pods for.'
                  from:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    description: Where the backups of a cluster are, of which the newest verified one
                      is taken, such as s3://BUCKET/FOLDER/NAMESPACE/NAME; or the URL of one of them.
                  before:
                    type: string
                    nullable: true
                    description: 'Restore the state of this moment. Left out: the newest.'
                    format: date-time
                required:
                - from
                nullable: true
              acceptLoss:
                type: string
                maxLength: 100
                nullable: true
                description: 'After a majority was lost for good: what status.recovery says, to go on
                  with what is left. Does nothing later.'
              tls:
                type: object
                description: Encryption. The operator makes the authority, and the nodes renew their certificates.
                properties:
                  mode:
                    type: string
                    enum:
                    - Optional
                    - Required
                    - Disabled
                    description: 'Optional: members speak TLS, clients may. Required: clients must as
                      well. Disabled: plain HTTP. Left out: Optional for a new cluster, and as it is for
                      one that runs. A change of a running cluster restarts the pods one by one.'
                  secretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    description: A Secret with tls.crt and tls.key, for clients that come by other names
                      than those of the Services.
                  rotateAt:
                    type: string
                    description: A new value makes a new authority, while the cluster serves.
                    format: date-time
                x-kubernetes-validations:
                - rule: has(self.mode) || !(has(self.secretName) || has(self.rotateAt))
                  message: 'tls.secretName and tls.rotateAt need tls.mode: set it to Optional or Required'
              access:
                type: array
                items:
                  type: object
                  description: What one ServiceAccount, or the holder of one token, may do.
                  properties:
                    serviceAccount:
                      type: string
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      maxLength: 317
                      description: Its name, or namespace/name.
                    tokenSHA256:
                      type: string
                      pattern: ^[0-9a-fA-F]{64}$
                      maxLength: 64
                      description: 'Of a token made elsewhere: printf %s "$TOKEN" | sha256sum.'
                    role:
                      type: string
                      enum:
                      - read
                      - write
                      - admin
                    prefix:
                      type: string
                      maxLength: 1024
                      description: 'Only keys that begin with this. Left out: all.'
                  required:
                  - role
                  x-kubernetes-validations:
                  - rule: has(self.serviceAccount) != has(self.tokenSHA256)
                    message: each grant in access needs either serviceAccount or tokenSHA256
                  - rule: self.role != 'admin' || !has(self.prefix) || size(self.prefix) == 0
                    message: 'the role admin is for the whole cluster: leave out its prefix'
                maxItems: 256
                nullable: true
                description: 'Who may do what; everyone then needs a token. Left out: whom the network
                  policy lets in may do everything.'
              audit:
                type: string
                enum:
                - Changes
                - Writes
                description: 'What the nodes log beside refused requests. Changes: who changes or copies
                  the cluster, which is the default. Writes: who writes keys, too. A change restarts the
                  pods one by one.'
              paused:
                type: boolean
                description: Observe and report, change nothing.
                default: false
            required:
            - image
            x-kubernetes-validations:
            - rule: '!has(self.access) || dyn(self.access) == null || (has(self.tls) && has(self.tls.mode)
                && self.tls.mode != ''Disabled'')'
              message: 'access needs tls.mode Optional or Required: without TLS others can read the tokens'
          status:
            type: object
            description: 'What the operator saw last.


              What is read back to decide: `bootstrap`, `clusterID`, `hibernated`, `replacements` and
              `tls`,

              which are records; and while no leader tells, `members`. `operation` only says what was

              announced.'
            properties:
              observedGeneration:
                type: integer
                format: int64
                nullable: true
              clusterID:
                type: string
                nullable: true
              bootstrap:
                type: object
                description: Written before the bootstrap call, so that a repeated call is the same call.
                properties:
                  clusterID:
                    type: string
                  members:
                    type: array
                    items:
                      type: object
                      description: 'One of the first members: a pod and the id that its volume had at
                        that time.'
                      properties:
                        pod:
                          type: string
                        memberID:
                          type: string
                      required:
                      - memberID
                      - pod
                  adopted:
                    type: boolean
                    description: True when the nodes already were this cluster.
                  restored:
                    type: boolean
                    description: True when the first member gets a backup.
                  recoveredFrom:
                    type: string
                    nullable: true
                    description: The cluster that lost its majority, and of which this is a survivor.
                  givenUp:
                    type: array
                    items:
                      type: object
                      description: A member that was given up, and what its pod and claim were then.
                      properties:
                        pod:
                          type: string
                        memberID:
                          type: string
                        podUID:
                          type: string
                          nullable: true
                        claimUID:
                          type: string
                          nullable: true
                        at:
                          type: string
                          format: date-time
                      required:
                      - at
                      - memberID
                      - pod
                    description: The other members of that cluster.
                required:
                - clusterID
                - members
                nullable: true
              leader:
                type: string
                nullable: true
              term:
                type: integer
                format: int64
                nullable: true
              replicas:
                type: integer
                format: int64
                nullable: true
              readyReplicas:
                type: integer
                format: int64
                nullable: true
              selector:
                type: string
                nullable: true
              faultTolerance:
                type: integer
                format: int64
                nullable: true
                description: Voters that may still be lost; absent while unknown.
              storageSize:
                type: string
                maxLength: 64
                nullable: true
                description: 'Of the largest volume as far as it was asked for; 0: there is none yet.'
              members:
                type: array
                items:
                  type: object
                  description: One member of the cluster.
                  properties:
                    name:
                      type: string
                    id:
                      type: string
                    role:
                      type: string
                      enum:
                      - Leader
                      - Follower
                      - Learner
                      - Unknown
                    voter:
                      type: boolean
                    healthy:
                      type: boolean
                    lag:
                      type: integer
                      format: int64
                      nullable: true
                      description: Entries behind the leader, rounded up to 0, 100, 10000 or 1000000,
                        so that traffic alone does not change the status.
                    version:
                      type: string
                      nullable: true
                  required:
                  - healthy
                  - id
                  - name
                  - role
                  - voter
              hibernated:
                type: array
                items:
                  type: object
                  description: 'One of the first members: a pod and the id that its volume had at that
                    time.'
                  properties:
                    pod:
                      type: string
                    memberID:
                      type: string
                  required:
                  - memberID
                  - pod
                description: Whose pods are stopped; waking starts exactly those.
              replacements:
                type: array
                items:
                  type: object
                  description: A member that was given up, and what its pod and claim were then.
                  properties:
                    pod:
                      type: string
                    memberID:
                      type: string
                    podUID:
                      type: string
                      nullable: true
                    claimUID:
                      type: string
                      nullable: true
                    at:
                      type: string
                      format: date-time
                  required:
                  - at
                  - memberID
                  - pod
                description: Members given up with their machines within the last hour.
              backup:
                type: object
                description: What is known of backups.
                properties:
                  lastVerified:
                    type: object
                    description: A backup that was restored for a try.
                    properties:
                      at:
                        type: string
                        format: date-time
                      url:
                        type: string
                      revision:
                        type: integer
                        format: int64
                      sizeBytes:
                        type: integer
                        format: int64
                    required:
                    - at
                    - revision
                    - sizeBytes
                    - url
                    nullable: true
                  lastFailure:
                    type: object
                    description: Why there is none.
                    properties:
                      at:
                        type: string
                        format: date-time
                      message:
                        type: string
                    required:
                    - at
                    - message
                    nullable: true
                  archiveGap:
                    type: object
                    description: Why changes between two backups are not kept now.
                    properties:
                      since:
                        type: string
                        description: Up to when the archive reaches.
                        format: date-time
                      message:
                        type: string
                    required:
                    - message
                    - since
                    nullable: true
                nullable: true
              recovery:
                type: object
                description: What could be had after a majority was lost.
                properties:
                  from:
                    type: string
                    description: The pod that knows most.
                  lost:
                    type: array
                    items:
                      type: string
                  accept:
                    type: string
                    description: What to write into spec.acceptLoss.
                  message:
                    type: string
                required:
                - accept
                - from
                - message
                nullable: true
              tls:
                type: object
                description: Where encryption stands.
                properties:
                  mode:
                    type: string
                    enum:
                    - Optional
                    - Required
                    - Disabled
                  step:
                    type: integer
                    format: int64
                    description: 'What members are told: 0 plain, 1 take both and connect plain, 2 take
                      both and connect by TLS, 3 TLS alone.'
                  since:
                    type: string
                    format: date-time
                  secret:
                    type: string
                    nullable: true
                    description: Of the authority that certificates are made from.
                  authorities:
                    type: array
                    items:
                      type: object
                      description: An authority that clients trust. Its key is in the Secret, which only
                        the nodes read.
                      properties:
                        secret:
                          type: string
                        certificate:
                          type: string
                        at:
                          type: string
                          format: date-time
                        retiredAt:
                          type: string
                          nullable: true
                          description: Since when members trust it no more.
                          format: date-time
                      required:
                      - at
                      - certificate
                      - secret
                  rotatedAt:
                    type: string
                    nullable: true
                    description: The last tls.rotateAt that was heard.
                  plainClients:
                    type: integer
                    format: int64
                    nullable: true
                    description: Clients without TLS in the last 10 minutes, rounded up to 0, 1, 10, 100
                      and so on.
                required:
                - mode
                - since
                - step
                nullable: true
              operation:
                type: object
                description: A change that takes several steps.
                properties:
                  type:
                    type: string
                  step:
                    type: string
                  target:
                    type: string
                    nullable: true
                  startedAt:
                    type: string
                    format: date-time
                required:
                - startedAt
                - step
                - type
                nullable: true
              plan:
                type: array
                items:
                  type: string
                description: What the operator does next.
              blockedBy:
                type: string
                nullable: true
                description: What the plan waits for.
              conditions:
                type: array
                items:
                  type: object
                  description: A standard Kubernetes condition.
                  properties:
                    type:
                      type: string
                    status:
                      type: string
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                    reason:
                      type: string
                    message:
                      type: string
                    lastTransitionTime:
                      type: string
                      format: date-time
                    observedGeneration:
                      type: integer
                      format: int64
                      nullable: true
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
            default:
              observedGeneration: -1
