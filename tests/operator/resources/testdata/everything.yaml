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
    raftkv.io/applied-hash: d7732212dea9d662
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
    from:
    - namespaceSelector: {}
    - &id001
      podSelector:
        matchLabels:
          app.kubernetes.io/name: raftkv
          app.kubernetes.io/instance: demo
          app.kubernetes.io/component: node
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: raftkv
          app.kubernetes.io/instance: demo
          app.kubernetes.io/component: backup
          app.kubernetes.io/managed-by: raftkv-operator
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: raftkv
          app.kubernetes.io/instance: demo
          app.kubernetes.io/component: archive
          app.kubernetes.io/managed-by: raftkv-operator
  - ports:
    - port: 7401
      protocol: TCP
    from:
    - *id001
  - ports:
    - port: 7402
      protocol: TCP
    from:
    - podSelector:
        matchLabels:
          app: prometheus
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
    raftkv.io/applied-hash: af6a457d91264df5
spec:
  minAvailable: 3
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
      - demo-3
      - demo-4
  unhealthyPodEvictionPolicy: AlwaysAllow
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
    raftkv.io/applied-hash: c6f0339bffacb19b
spec:
  replicas: 5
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
        team: storage
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: demo
        app.kubernetes.io/component: node
        app.kubernetes.io/managed-by: raftkv-operator
      annotations:
        example.com/note: x
        prometheus.io/scrape: 'true'
        prometheus.io/port: '7402'
        raftkv.io/template-hash: a354e38d2bbfbfab
        raftkv.io/pull-hash: 02d64782af46a324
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
        image: registry.example/raftkv:1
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
        - name: RAFTKV_DRAIN_SECONDS
          value: '8'
        - name: RAFTKV_ELECTION_MS
          value: '1000'
        - name: RAFTKV_HEARTBEAT_MS
          value: '100'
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
        imagePullPolicy: Always
        resources:
          requests:
            cpu: 1
            memory: 1Gi
          limits:
            memory: 2Gi
      affinity:
        nodeAffinity: {}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftkv
                  app.kubernetes.io/instance: demo
                  app.kubernetes.io/component: node
              topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
      - maxSkew: 2
        topologyKey: rack
        whenUnsatisfiable: DoNotSchedule
      nodeSelector:
        disk: ssd
      tolerations:
      - key: dedicated
        operator: Exists
      priorityClassName: high
      imagePullSecrets:
      - name: pull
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
        raftkv.io/storage: 20Gi fast
        raftkv.io/inherited: '{"labels": [], "annotations": [], "hash": "ac11ab2c845495bb"}'
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 20Gi
      storageClassName: fast
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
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
    raftkv.io/applied-hash: b9d011be44d3c376
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: demo
      app.kubernetes.io/component: node
  podMetricsEndpoints:
  - port: metrics
    path: /metrics
    relabelings:
    - sourceLabels:
      - __meta_kubernetes_pod_name
      targetLabel: instance
---
apiVersion: v1
kind: Service
metadata:
  name: demo
  annotations:
    example.com/internal: 'true'
    raftkv.io/applied-hash: c6012ca598791a4e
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
spec:
  type: LoadBalancer
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: demo
    app.kubernetes.io/component: node
  ports:
  - targetPort: client
    protocol: TCP
    name: client
    port: 7400
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: demo-backup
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
    raftkv.io/applied-hash: a0842117f45cf7c3
spec:
  schedule: '*/15 * * * *'
  timeZone: Etc/UTC
  suspend: false
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: demo
        app.kubernetes.io/component: backup
        app.kubernetes.io/managed-by: raftkv-operator
      annotations:
        raftkv.io/template-hash: e810255fa24e4217
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 14400
      ttlSecondsAfterFinished: 3600
      template:
        metadata:
          labels:
            team: storage
            app.kubernetes.io/name: raftkv
            app.kubernetes.io/instance: demo
            app.kubernetes.io/component: backup
            app.kubernetes.io/managed-by: raftkv-operator
          annotations:
            example.com/note: x
        spec:
          restartPolicy: Never
          serviceAccountName: backups
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
          - image: registry.example/raftkv:1
            name: backup
            command:
            - raftkv
            - backup
            - run
            args:
            - --to=s3://backups/raftkv/default/demo
            - --keep=3
            - --scratch=/scratch
            - --report=/dev/termination-log
            - --timeout=60s
            env:
            - name: RAFTKV_ENDPOINTS
              value: http://demo.default.svc:7400
            - name: TMPDIR
              value: /scratch
            - name: RAFTKV_ACCESS_WAIT
              value: 3m
            terminationMessagePolicy: FallbackToLogsOnError
            resources:
              requests:
                cpu: 100m
                memory: 128Mi
            securityContext:
              allowPrivilegeEscalation: false
              readOnlyRootFilesystem: true
              capabilities:
                drop:
                - ALL
            imagePullPolicy: Always
            envFrom:
            - secretRef:
                name: store
            volumeMounts:
            - name: scratch
              mountPath: /scratch
            - name: secret
              mountPath: /etc/raftkv/backup
              readOnly: true
            - name: identity
              mountPath: /var/run/raftkv
              readOnly: true
          volumes:
          - name: scratch
            ephemeral:
              volumeClaimTemplate:
                spec:
                  accessModes:
                  - ReadWriteOnce
                  resources:
                    requests:
                      storage: 20Gi
                  storageClassName: fast
          - name: secret
            secret:
              secretName: store
          - name: identity
            projected:
              sources:
              - serviceAccountToken:
                  audience: raftkv.io/default/demo
                  path: token
          imagePullSecrets:
          - name: pull
          nodeSelector:
            disk: ssd
          tolerations:
          - key: dedicated
            operator: Exists
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: demo-archive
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
    raftkv.io/applied-hash: 67d75cf5f75b7d16
spec:
  replicas: 1
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: demo
      app.kubernetes.io/component: archive
      app.kubernetes.io/managed-by: raftkv-operator
  template:
    metadata:
      labels:
        team: storage
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: demo
        app.kubernetes.io/component: archive
        app.kubernetes.io/managed-by: raftkv-operator
      annotations:
        example.com/note: x
    spec:
      serviceAccountName: backups
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
      - image: registry.example/raftkv:1
        name: backup
        command:
        - raftkv
        - backup
        - follow
        args:
        - --to=s3://backups/raftkv/default/demo
        - --scratch=/scratch
        - --report=/dev/termination-log
        - --timeout=60s
        env:
        - name: RAFTKV_ENDPOINTS
          value: http://demo.default.svc:7400
        - name: TMPDIR
          value: /scratch
        - name: RAFTKV_ACCESS_WAIT
          value: 3m
        readinessProbe:
          exec:
            command:
            - sh
            - -c
            - 'test -n "$(find /dev/termination-log -size +0 -mmin -2)" && ! grep
              -q \"error\": /dev/termination-log'
          periodSeconds: 10
          timeoutSeconds: 5
        lifecycle:
          preStop:
            exec:
              command:
              - sleep
              - '5'
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests:
            cpu: 100m
            memory: 128Mi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        imagePullPolicy: Always
        envFrom:
        - secretRef:
            name: store
        volumeMounts:
        - name: scratch
          mountPath: /scratch
        - name: secret
          mountPath: /etc/raftkv/backup
          readOnly: true
        - name: identity
          mountPath: /var/run/raftkv
          readOnly: true
      volumes:
      - name: scratch
        ephemeral:
          volumeClaimTemplate:
            spec:
              accessModes:
              - ReadWriteOnce
              resources:
                requests:
                  storage: 20Gi
              storageClassName: fast
      - name: secret
        secret:
          secretName: store
      - name: identity
        projected:
          sources:
          - serviceAccountToken:
              audience: raftkv.io/default/demo
              path: token
      imagePullSecrets:
      - name: pull
      nodeSelector:
        disk: ssd
      tolerations:
      - key: dedicated
        operator: Exists
      - key: node.kubernetes.io/not-ready
        operator: Exists
        effect: NoExecute
        tolerationSeconds: 30
      - key: node.kubernetes.io/unreachable
        operator: Exists
        effect: NoExecute
        tolerationSeconds: 30
      terminationGracePeriodSeconds: 60
