---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo-node
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 2bbe44454f94dc45
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: demo-peers
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 0f1ab30d077e01f1
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
  ports:
  - name: client
    port: 7400
    targetPort: client
    protocol: TCP
  - name: peer
    port: 7401
    targetPort: peer
    protocol: TCP
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: demo-ca
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: cd73beaef3dab69f
data:
  ca.crt: 'PEM

    '
  endpoints: https://demo.default.svc:7400
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: demo-access
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 19c3ba6707c15112
data:
  access.json: "{\n \"authorities\": \"PEM\\n\",\n \"grants\": [\n  {\n   \"prefix\"\
    : \"app/orders/\",\n   \"role\": \"write\",\n   \"subject\": \"system:serviceaccount:default:checkout\"\
    \n  },\n  {\n   \"role\": \"read\",\n   \"subject\": \"system:serviceaccount:billing:reports\"\
    \n  },\n  {\n   \"role\": \"admin\",\n   \"sha256\": \"abababababababababababababababababababababababababababababababab\"\
    \n  }\n ],\n \"operator\": \"the operator\",\n \"tls\": {\n  \"clients\": \"Required\"\
    ,\n  \"step\": 3\n },\n \"tokens\": {\n  \"audience\": \"raftkv.io/default/demo\"\
    ,\n  \"issuer\": \"https://k8s\",\n  \"jwks\": {\n   \"keys\": []\n  }\n }\n}"
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: demo
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 74604b4301215b06
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: demo
      app.kubernetes.io/component: node
  policyTypes:
  - Ingress
  ingress:
  - ports:
    - port: 7400
      protocol: TCP
  - ports:
    - port: 7401
      protocol: TCP
    from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: raftkv
          app.kubernetes.io/instance: demo
          app.kubernetes.io/component: node
  - ports:
    - port: 7402
      protocol: TCP
  - ports:
    - port: 7403
      protocol: TCP
    from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: raftkv-system
      podSelector:
        matchLabels:
          app.kubernetes.io/name: raftkv-operator
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: demo
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 35f668468c6b2e9d
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: demo
      app.kubernetes.io/component: node
    matchExpressions:
    - key: statefulset.kubernetes.io/pod-name
      operator: In
      values:
      - demo-0
      - demo-1
      - demo-2
  unhealthyPodEvictionPolicy: IfHealthyBudget
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 64817af0687bacc0
spec:
  replicas: 3
  serviceName: demo-peers
  podManagementPolicy: Parallel
  updateStrategy:
    type: OnDelete
  persistentVolumeClaimRetentionPolicy:
    whenScaled: Retain
    whenDeleted: Retain
  revisionHistoryLimit: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: demo
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: demo
        app.kubernetes.io/component: node
        app.kubernetes.io/managed-by: raftkv-operator
      annotations:
        prometheus.io/scrape: 'true'
        prometheus.io/port: '7402'
        raftkv.io/template-hash: 3f0614fad2a02136
    spec:
      serviceAccountName: demo-node
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: raftkv
        image: raftkv:dev
        command:
        - raftkv
        - node
        env:
        - name: RAFTKV_ID
          valueFrom:
            fieldRef:
              apiVersion: v1
              fieldPath: metadata.name
        - name: RAFTKV_ADDR
          value: 0.0.0.0:7400
        - name: RAFTKV_PEER_ADDR
          value: 0.0.0.0:7401
        - name: RAFTKV_METRICS_ADDR
          value: 0.0.0.0:7402
        - name: RAFTKV_ADMIN_ADDR
          value: 0.0.0.0:7403
        - name: RAFTKV_DATA
          value: /data
        - name: TMPDIR
          value: /dev/shm
        - name: RAFTKV_ADVERTISE_PEER
          value: $(RAFTKV_ID).demo-peers.default.svc:7401
        - name: RAFTKV_ADVERTISE_CLIENT
          value: http://$(RAFTKV_ID).demo-peers.default.svc:7400
        - name: RAFTKV_AUTHORITY
          value: /etc/raftkv/authority
        - name: RAFTKV_ACCESS_FILE
          value: /etc/raftkv/access/access.json
        - name: RAFTKV_TLS_NAMES
          value: demo,demo.default,demo.default.svc,demo.default.svc.cluster.local,$(RAFTKV_ID).demo-peers.default.svc,$(RAFTKV_ID).demo-peers.default.svc.cluster.local
        - name: RAFTKV_ENDPOINTS
          value: https://localhost:7400
        - name: RAFTKV_IDENTITY
          value: /etc/raftkv/authority
        - name: RAFTKV_TLS_CERT
          value: /etc/raftkv/tls/tls.crt
        - name: RAFTKV_TLS_KEY
          value: /etc/raftkv/tls/tls.key
        - name: RAFTKV_DRAIN_SECONDS
          value: '8'
        - name: RAFTKV_ELECTION_MS
          value: '300'
        - name: RAFTKV_HEARTBEAT_MS
          value: '80'
        - name: RAFTKV_SNAPSHOT_MIN_BYTES
          value: '67108864'
        ports:
        - name: client
          containerPort: 7400
          protocol: TCP
        - name: peer
          containerPort: 7401
          protocol: TCP
        - name: metrics
          containerPort: 7402
          protocol: TCP
        - name: admin
          containerPort: 7403
          protocol: TCP
        startupProbe:
          httpGet:
            path: /livez
            port: metrics
            scheme: HTTP
          periodSeconds: 1
          timeoutSeconds: 2
          failureThreshold: 600
        livenessProbe:
          httpGet:
            path: /livez
            port: metrics
            scheme: HTTP
          periodSeconds: 10
          timeoutSeconds: 2
          failureThreshold: 3
        readinessProbe:
          httpGet:
            path: /readyz
            port: metrics
            scheme: HTTP
          periodSeconds: 1
          timeoutSeconds: 2
          failureThreshold: 3
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        volumeMounts:
        - name: data
          mountPath: /data
        - name: authority
          mountPath: /etc/raftkv/authority
          readOnly: true
        - name: access
          mountPath: /etc/raftkv/access
          readOnly: true
        - name: certificate
          mountPath: /etc/raftkv/tls
          readOnly: true
        resources:
          requests:
            cpu: 100m
            memory: 128Mi
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              labelSelector: &id001
                matchLabels:
                  app.kubernetes.io/name: raftkv
                  app.kubernetes.io/instance: demo
                  app.kubernetes.io/component: node
              topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: *id001
      volumes:
      - name: authority
        secret:
          secretName: demo-ca-0a1b2c3d
          defaultMode: 288
      - name: certificate
        secret:
          secretName: kv-example-com
          defaultMode: 288
      - name: access
        configMap:
          name: demo-access
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      labels:
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: demo
        app.kubernetes.io/component: node
        app.kubernetes.io/managed-by: raftkv-operator
      annotations:
        argocd.argoproj.io/compare-options: IgnoreExtraneous
        argocd.argoproj.io/sync-options: Prune=false,Delete=false
        raftkv.io/storage: 1Gi
        raftkv.io/inherited: '{"labels": [], "annotations": [], "hash": "ac11ab2c845495bb"}'
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 1Gi
---
apiVersion: v1
kind: Service
metadata:
  name: demo
  namespace: default
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
    app.kubernetes.io/managed-by: raftkv-operator
  ownerReferences:
  - apiVersion: raftkv.io/v1alpha1
    kind: RaftKVCluster
    name: demo
    uid: 11111111-1111-1111-1111-111111111111
    controller: true
    blockOwnerDeletion: true
  annotations:
    raftkv.io/applied-hash: 1d41f2b2f96365ef
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
  ports:
  - targetPort: client
    protocol: TCP
    name: client
    port: 7400
    appProtocol: https
