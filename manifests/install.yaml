# charts/raftkv-operator with its default values, rendered by `make manifests`.
# Digest of the chart's sources: d0dc665c2944c659bf6ed4ce03d487e1c56a71b8329f75e1fc2f26974e5bf865
---
apiVersion: v1
kind: Namespace
metadata:
  name: raftkv-system
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftkv-operator
  namespace: raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: raftkvclusters.raftkv.io
  annotations:
    helm.sh/resource-policy: keep
    raftkv.io/schema: 9a7abcca0eb03b68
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
        description: 'A replicated key-value store: Raft members on persistent volumes.'
        required:
        - spec
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && size(self.metadata.name)
            <= 40
          message: 'the name must be a DNS label of at most 40 characters that starts with a letter: pods,
            services and labels are named after it'
        - rule: '!self.metadata.name.endsWith(''-peers'')'
          message: 'the name must not end in ''-peers'': it could collide with a headless Service'
        - rule: '!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && has(self.status.clusterID)
            && (self.status.clusterID == oldSelf.status.clusterID || (has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom)
            && self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))'
          message: status.clusterID cannot be changed once it is set
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.storage) && has(self.spec.storage.size)
            && ((type(self.spec.storage.size) == int || isQuantity(self.spec.storage.size.trim())) &&
            (type(self.spec.storage.size) == int ? quantity(''0'').add(int(self.spec.storage.size)) :
            quantity(self.spec.storage.size.trim())).compareTo(quantity(''0'')) == 0))'
          message: spec.storage.size must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.storage) && has(self.spec.storage.size) && ((type(self.spec.storage.size)
            == int || isQuantity(self.spec.storage.size.trim())) && (type(self.spec.storage.size) == int
            ? quantity(''0'').add(int(self.spec.storage.size)) : quantity(self.spec.storage.size.trim())).compareTo(quantity(''0''))
            == 0)) || (has(oldSelf.spec) && has(oldSelf.spec.storage) && has(oldSelf.spec.storage.size)
            && self.spec.storage.size == oldSelf.spec.storage.size)'
          message: spec.storage.size must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.scratchSize) && dyn(self.spec.backup.scratchSize) != null
            && ((type(self.spec.backup.scratchSize) == int || isQuantity(self.spec.backup.scratchSize.trim()))
            && (type(self.spec.backup.scratchSize) == int ? quantity(''0'').add(int(self.spec.backup.scratchSize))
            : quantity(self.spec.backup.scratchSize.trim())).compareTo(quantity(''0'')) == 0))'
          message: spec.backup.scratchSize must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.scratchSize)
            && dyn(self.spec.backup.scratchSize) != null && ((type(self.spec.backup.scratchSize) == int
            || isQuantity(self.spec.backup.scratchSize.trim())) && (type(self.spec.backup.scratchSize)
            == int ? quantity(''0'').add(int(self.spec.backup.scratchSize)) : quantity(self.spec.backup.scratchSize.trim())).compareTo(quantity(''0''))
            == 0)) || (has(oldSelf.spec) && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null
            && has(oldSelf.spec.backup.scratchSize) && dyn(oldSelf.spec.backup.scratchSize) != null &&
            self.spec.backup.scratchSize == oldSelf.spec.backup.scratchSize)'
          message: spec.backup.scratchSize must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.cpu) && (!(type(self.spec.resources.requests[''cpu''])
            == int || isQuantity(self.spec.resources.requests[''cpu''].trim())) || (type(self.spec.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu''])) : quantity(self.spec.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests'
          message: spec.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.cpu) && (!(type(self.spec.resources.requests[''cpu'']) ==
            int || isQuantity(self.spec.resources.requests[''cpu''].trim())) || (type(self.spec.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu''])) : quantity(self.spec.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests) && has(oldSelf.spec.resources.requests.cpu)
            && self.spec.resources.requests[''cpu''] == oldSelf.spec.resources.requests[''cpu''])'
          message: spec.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.cpu) && (!(type(self.spec.resources.limits[''cpu'']) ==
            int || isQuantity(self.spec.resources.limits[''cpu''].trim())) || (type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: spec.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && (!(type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            || (type(self.spec.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu'']))
            : quantity(self.spec.resources.limits[''cpu''].trim())).compareTo(quantity(''0'')) < 0)) ||
            self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.cpu) && self.spec.resources.limits[''cpu'']
            == oldSelf.spec.resources.limits[''cpu''])'
          message: spec.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.cpu) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && ((type(self.spec.resources.requests[''cpu'']) == int || isQuantity(self.spec.resources.requests[''cpu''].trim()))
            && (type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            && (type(self.spec.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu'']))
            : quantity(self.spec.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits'
          message: spec.resources.limits.cpu must be at least spec.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.cpu) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && ((type(self.spec.resources.requests[''cpu'']) == int || isQuantity(self.spec.resources.requests[''cpu''].trim()))
            && (type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            && (type(self.spec.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu'']))
            : quantity(self.spec.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests)
            && has(oldSelf.spec.resources.requests.cpu) && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.cpu)
            && self.spec.resources.requests[''cpu''] == oldSelf.spec.resources.requests[''cpu''] && self.spec.resources.limits[''cpu'']
            == oldSelf.spec.resources.limits[''cpu''])'
          message: spec.resources.limits.cpu must be at least spec.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.memory) && (!(type(self.spec.resources.requests[''memory''])
            == int || isQuantity(self.spec.resources.requests[''memory''].trim())) || (type(self.spec.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory''])) : quantity(self.spec.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests'
          message: 'spec.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.memory) && (!(type(self.spec.resources.requests[''memory''])
            == int || isQuantity(self.spec.resources.requests[''memory''].trim())) || (type(self.spec.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory''])) : quantity(self.spec.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests) && has(oldSelf.spec.resources.requests.memory)
            && self.spec.resources.requests[''memory''] == oldSelf.spec.resources.requests[''memory''])'
          message: 'spec.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.memory) && (!(type(self.spec.resources.limits[''memory''])
            == int || isQuantity(self.spec.resources.limits[''memory''].trim())) || (type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: 'spec.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && (!(type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            || (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0'')) < 0))
            || self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory) && self.spec.resources.limits[''memory'']
            == oldSelf.spec.resources.limits[''memory''])'
          message: 'spec.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.memory) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.requests[''memory'']) == int || isQuantity(self.spec.resources.requests[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory'']))
            : quantity(self.spec.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits'
          message: spec.resources.limits.memory must be at least spec.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.memory) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.requests[''memory'']) == int || isQuantity(self.spec.resources.requests[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory'']))
            : quantity(self.spec.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests)
            && has(oldSelf.spec.resources.requests.memory) && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory)
            && self.spec.resources.requests[''memory''] == oldSelf.spec.resources.requests[''memory'']
            && self.spec.resources.limits[''memory''] == oldSelf.spec.resources.limits[''memory''])'
          message: spec.resources.limits.memory must be at least spec.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.memory) && ((type(self.spec.resources.limits[''memory''])
            == int || isQuantity(self.spec.resources.limits[''memory''].trim())) && (type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi'')) <
            0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: 'spec.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0'')) > 0
            && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi'')) <
            0)) || self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory) && self.spec.resources.limits[''memory'']
            == oldSelf.spec.resources.limits[''memory''])'
          message: 'spec.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.cpu) && (!(type(self.spec.backup.resources.requests[''cpu''])
            == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim())) || (type(self.spec.backup.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu''])) : quantity(self.spec.backup.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests'
          message: spec.backup.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.cpu)
            && (!(type(self.spec.backup.resources.requests[''cpu'']) == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim()))
            || (type(self.spec.backup.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu'']))
            : quantity(self.spec.backup.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.requests) && has(oldSelf.spec.backup.resources.requests.cpu)
            && self.spec.backup.resources.requests[''cpu''] == oldSelf.spec.backup.resources.requests[''cpu''])'
          message: spec.backup.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu)
            && (!(type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            || (type(self.spec.backup.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu'']))
            : quantity(self.spec.backup.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu) &&
            (!(type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            || (type(self.spec.backup.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu'']))
            : quantity(self.spec.backup.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.cpu)
            && self.spec.backup.resources.limits[''cpu''] == oldSelf.spec.backup.resources.limits[''cpu''])'
          message: spec.backup.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.cpu) && has(self.spec.backup.resources.limits) &&
            has(self.spec.backup.resources.limits.cpu) && ((type(self.spec.backup.resources.requests[''cpu''])
            == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim())) && (type(self.spec.backup.resources.limits[''cpu''])
            == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim())) && (type(self.spec.backup.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu''])) : quantity(self.spec.backup.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu''])) : quantity(self.spec.backup.resources.limits[''cpu''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.cpu must be at least spec.backup.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.cpu)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu) &&
            ((type(self.spec.backup.resources.requests[''cpu'']) == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim()))
            && (type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            && (type(self.spec.backup.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu'']))
            : quantity(self.spec.backup.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu''])) : quantity(self.spec.backup.resources.limits[''cpu''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.backup) &&
            dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources) && has(oldSelf.spec.backup.resources.requests)
            && has(oldSelf.spec.backup.resources.requests.cpu) && has(oldSelf.spec.backup.resources.limits)
            && has(oldSelf.spec.backup.resources.limits.cpu) && self.spec.backup.resources.requests[''cpu'']
            == oldSelf.spec.backup.resources.requests[''cpu''] && self.spec.backup.resources.limits[''cpu'']
            == oldSelf.spec.backup.resources.limits[''cpu''])'
          message: spec.backup.resources.limits.cpu must be at least spec.backup.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.memory) && (!(type(self.spec.backup.resources.requests[''memory''])
            == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim())) || (type(self.spec.backup.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory''])) : quantity(self.spec.backup.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests'
          message: 'spec.backup.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.memory)
            && (!(type(self.spec.backup.resources.requests[''memory'']) == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim()))
            || (type(self.spec.backup.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory'']))
            : quantity(self.spec.backup.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.requests) && has(oldSelf.spec.backup.resources.requests.memory)
            && self.spec.backup.resources.requests[''memory''] == oldSelf.spec.backup.resources.requests[''memory''])'
          message: 'spec.backup.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && (!(type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            || (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: 'spec.backup.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && (!(type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            || (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.memory)
            && self.spec.backup.resources.limits[''memory''] == oldSelf.spec.backup.resources.limits[''memory''])'
          message: 'spec.backup.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.memory) && has(self.spec.backup.resources.limits)
            && has(self.spec.backup.resources.limits.memory) && ((type(self.spec.backup.resources.requests[''memory''])
            == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim())) && (type(self.spec.backup.resources.limits[''memory''])
            == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim())) && (type(self.spec.backup.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory''])) : quantity(self.spec.backup.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory''])) : quantity(self.spec.backup.resources.limits[''memory''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.memory must be at least spec.backup.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.memory)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.requests[''memory'']) == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory'']))
            : quantity(self.spec.backup.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory''])) : quantity(self.spec.backup.resources.limits[''memory''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.backup) &&
            dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources) && has(oldSelf.spec.backup.resources.requests)
            && has(oldSelf.spec.backup.resources.requests.memory) && has(oldSelf.spec.backup.resources.limits)
            && has(oldSelf.spec.backup.resources.limits.memory) && self.spec.backup.resources.requests[''memory'']
            == oldSelf.spec.backup.resources.requests[''memory''] && self.spec.backup.resources.limits[''memory'']
            == oldSelf.spec.backup.resources.limits[''memory''])'
          message: spec.backup.resources.limits.memory must be at least spec.backup.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: 'spec.backup.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.memory)
            && self.spec.backup.resources.limits[''memory''] == oldSelf.spec.backup.resources.limits[''memory''])'
          message: 'spec.backup.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.cpu) && (!(type(self.spec.restore.resources.requests[''cpu''])
            == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim())) || (type(self.spec.restore.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu''])) : quantity(self.spec.restore.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests'
          message: spec.restore.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.cpu)
            && (!(type(self.spec.restore.resources.requests[''cpu'']) == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim()))
            || (type(self.spec.restore.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu'']))
            : quantity(self.spec.restore.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.requests) && has(oldSelf.spec.restore.resources.requests.cpu)
            && self.spec.restore.resources.requests[''cpu''] == oldSelf.spec.restore.resources.requests[''cpu''])'
          message: spec.restore.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.cpu) && (!(type(self.spec.restore.resources.limits[''cpu''])
            == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim())) || (type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.cpu)
            && (!(type(self.spec.restore.resources.limits[''cpu'']) == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim()))
            || (type(self.spec.restore.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu'']))
            : quantity(self.spec.restore.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.cpu)
            && self.spec.restore.resources.limits[''cpu''] == oldSelf.spec.restore.resources.limits[''cpu''])'
          message: spec.restore.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.cpu) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.cpu) && ((type(self.spec.restore.resources.requests[''cpu''])
            == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim())) && (type(self.spec.restore.resources.limits[''cpu''])
            == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim())) && (type(self.spec.restore.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu''])) : quantity(self.spec.restore.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.cpu must be at least spec.restore.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.cpu)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.cpu)
            && ((type(self.spec.restore.resources.requests[''cpu'']) == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim()))
            && (type(self.spec.restore.resources.limits[''cpu'']) == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim()))
            && (type(self.spec.restore.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu'']))
            : quantity(self.spec.restore.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.restore) &&
            dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources) && has(oldSelf.spec.restore.resources.requests)
            && has(oldSelf.spec.restore.resources.requests.cpu) && has(oldSelf.spec.restore.resources.limits)
            && has(oldSelf.spec.restore.resources.limits.cpu) && self.spec.restore.resources.requests[''cpu'']
            == oldSelf.spec.restore.resources.requests[''cpu''] && self.spec.restore.resources.limits[''cpu'']
            == oldSelf.spec.restore.resources.limits[''cpu''])'
          message: spec.restore.resources.limits.cpu must be at least spec.restore.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.memory) && (!(type(self.spec.restore.resources.requests[''memory''])
            == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim())) || (type(self.spec.restore.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory''])) : quantity(self.spec.restore.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests'
          message: 'spec.restore.resources.requests.memory must be a size such as 256Mi or 1Gi: write
            Mi for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.memory)
            && (!(type(self.spec.restore.resources.requests[''memory'']) == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim()))
            || (type(self.spec.restore.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory'']))
            : quantity(self.spec.restore.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.requests) && has(oldSelf.spec.restore.resources.requests.memory)
            && self.spec.restore.resources.requests[''memory''] == oldSelf.spec.restore.resources.requests[''memory''])'
          message: 'spec.restore.resources.requests.memory must be a size such as 256Mi or 1Gi: write
            Mi for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.memory) && (!(type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) || (type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: 'spec.restore.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && (!(type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            || (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.memory)
            && self.spec.restore.resources.limits[''memory''] == oldSelf.spec.restore.resources.limits[''memory''])'
          message: 'spec.restore.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.memory) && has(self.spec.restore.resources.limits)
            && has(self.spec.restore.resources.limits.memory) && ((type(self.spec.restore.resources.requests[''memory''])
            == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim())) && (type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) && (type(self.spec.restore.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory''])) : quantity(self.spec.restore.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.memory must be at least spec.restore.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.memory)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && ((type(self.spec.restore.resources.requests[''memory'']) == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim()))
            && (type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            && (type(self.spec.restore.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory'']))
            : quantity(self.spec.restore.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.restore) &&
            dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources) && has(oldSelf.spec.restore.resources.requests)
            && has(oldSelf.spec.restore.resources.requests.memory) && has(oldSelf.spec.restore.resources.limits)
            && has(oldSelf.spec.restore.resources.limits.memory) && self.spec.restore.resources.requests[''memory'']
            == oldSelf.spec.restore.resources.requests[''memory''] && self.spec.restore.resources.limits[''memory'']
            == oldSelf.spec.restore.resources.limits[''memory''])'
          message: spec.restore.resources.limits.memory must be at least spec.restore.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.memory) && ((type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) && (type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: 'spec.restore.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && ((type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.memory)
            && self.spec.restore.resources.limits[''memory''] == oldSelf.spec.restore.resources.limits[''memory''])'
          message: 'spec.restore.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            description: The desired state of the cluster.
            properties:
              replicas:
                type: integer
                format: int64
                description: Number of voters, 0 to 9. 0 stops the pods and keeps the data.
                x-kubernetes-validations:
                - rule: self >= 0 && self <= 9
                  message: 'replicas must be between 0 (hibernate) and 9: more voters only make writes
                    slower'
                default: 3
              image:
                type: string
                minLength: 1
                maxLength: 512
                description: The members' image.
              storage:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Persistent storage of the members.
                properties:
                  size:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    description: Size of each member's volume. Volumes grow, but never shrink.
                    default: 1Gi
                  storageClassName:
                    type: string
                    nullable: true
                    description: Storage class. Uses the default class if unset. Changing it replaces
                      the volumes, one at a time.
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                      pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?)?$
                    maxProperties: 64
                    x-kubernetes-validations:
                    - rule: self.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'))
                      message: each key must be a name of at most 63 characters with an optional DNS prefix,
                        such as example.com/backup
                    - rule: self.all(key, !key.startsWith('raftkv.io/'))
                      message: the prefix raftkv.io/ is reserved for the operator
                    description: Labels for the members' claims only. A change restarts no pod.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    maxProperties: 64
                    x-kubernetes-validations:
                    - rule: self.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'))
                      message: each key must be a name of at most 63 characters with an optional DNS prefix,
                        such as example.com/backup
                    - rule: self.all(key, !key.startsWith('raftkv.io/'))
                      message: the prefix raftkv.io/ is reserved for the operator
                    description: Annotations for the members' claims only. A change restarts no pod.
                  whenScaled:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: Whether to keep a member's claim after a scale-down.
                    default: Retain
                  whenDeleted:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: Whether to keep the claims when the cluster is deleted.
                    default: Retain
                  quota:
                    type: string
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$') && quantity(self).compareTo(quantity('1Mi'))
                        >= 0 && quantity(self).compareTo(quantity('32Gi')) <= 0
                      message: must be a size from 1Mi to 32Gi, such as 4Gi
                    nullable: true
                    description: Maximum size of the store. Above it, only writes that free space are
                      accepted. Defaults to what fits on the volume, at most 2Gi. Changing it triggers
                      a rolling restart.
                  historyRetention:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 1 && duration(self.replace(''d'',
                        ''h'')).getSeconds() + (self.contains(''d'') ? int(self.find(''[0-9]+'')) * 23
                        * 3600 : 0) <= 604800'
                      message: must be a duration from 1s to 168h (7d), such as 1d or 1h30m
                    nullable: true
                    description: How long overwritten and deleted values can still be read and watched.
                      Defaults to 10m, and longer while the history fits in 32Mi. Changing it triggers
                      a rolling restart.
                x-kubernetes-validations:
                - rule: '!has(self.quota) || !isQuantity(self.quota) || !isQuantity(self.size) || quantity(self.size).compareTo(quantity(''200Mi'').add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)))
                    >= 0'
                  message: 'storage.quota is too large for storage.size: the volume must hold four times
                    the quota plus 200Mi'
                default:
                  size: 1Gi
                  whenScaled: Retain
                  whenDeleted: Retain
              resources:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Container resources. There is no default CPU limit, because throttling causes
                  elections.
                properties:
                  requests:
                    type: object
                    additionalProperties:
                      anyOf:
                      - enum:
                        - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                      - multipleOf: 1
                      x-kubernetes-int-or-string: true
                    description: Reserved resources. For a resource with neither a request nor a limit,
                      the defaults are 100m of CPU and 128Mi of memory. A member under load needs 256Mi.
                  limits:
                    type: object
                    additionalProperties:
                      anyOf:
                      - enum:
                        - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                      - multipleOf: 1
                      x-kubernetes-int-or-string: true
                    description: Upper limits, as in a container. There are none by default.
              raft:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Raft timing and snapshot settings.
                properties:
                  heartbeatIntervalMs:
                    type: integer
                    format: int64
                    minimum: 10
                    maximum: 10000
                    description: Interval between the leader's heartbeats.
                    default: 80
                  electionTimeoutMs:
                    type: integer
                    format: int64
                    minimum: 50
                    maximum: 60000
                    description: Time without a heartbeat before an election.
                    default: 300
                  snapshotMinBytes:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    description: Log growth that triggers a snapshot.
                    default: 64Mi
                x-kubernetes-validations:
                - rule: self.electionTimeoutMs >= 3 * self.heartbeatIntervalMs
                  message: 'raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs:
                    otherwise a single late heartbeat starts an election'
                default:
                  heartbeatIntervalMs: 80
                  electionTimeoutMs: 300
                  snapshotMinBytes: 64Mi
              settings:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Sets the `raftkv node` flags of the same names. A change triggers a rolling
                  restart.
                properties:
                  maxValueBytes:
                    anyOf:
                    - enum:
                      - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                    - multipleOf: 1
                    x-kubernetes-int-or-string: true
                    description: The largest value that is accepted, such as 4Mi.
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'type(self) == int ? self >= 1 && self <= 16777216 : self.matches(r''^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$'')
                        && quantity(self).compareTo(quantity(''1'')) >= 0 && quantity(self).compareTo(quantity(''16Mi''))
                        <= 0'
                      message: must be a size from 1 to 16Mi
                  maxTxnOps:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 10000
                    nullable: true
                    description: The most comparisons, and operations per branch, in a transaction. Defaults
                      to 128.
                  maxWatchers:
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 1000000
                    nullable: true
                    description: The most concurrent watches and long polls on a member. The default depends
                      on its memory, and is at least 10000.
                  logLevel:
                    type: string
                    enum:
                    - debug
                    - info
                    - warning
                    - error
                    description: The lowest level that is logged. Defaults to info.
                  logFormat:
                    type: string
                    enum:
                    - text
                    - json
                    description: The format of the log. Defaults to text.
              inheritedMetadata:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Added to every object, pod and claim of the cluster. A change triggers a
                  rolling restart.
                properties:
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                    description: Labels for every object, pod and claim.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Annotations for every object, pod and claim.
              service:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The client Service.
                properties:
                  type:
                    type: string
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    description: How the Service is exposed.
                    default: ClusterIP
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the Service, for example to configure a load balancer.
                default:
                  type: ClusterIP
              podTemplate:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Additions to the pods.
                properties:
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the pods.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the pods.
                  affinity:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: As in a pod. Members prefer separate machines, unless you set the preferred
                      terms of podAntiAffinity.
                  nodeSelector:
                    type: object
                    additionalProperties:
                      type: string
                    description: The labels that a Node must have to run the pods.
                  tolerations:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: The taints that the pods tolerate.
                  topologySpreadConstraints:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: As in a pod. If unset, members prefer separate zones.
                  priorityClassName:
                    type: string
                    description: The PriorityClass of the pods.
              restartAt:
                type: string
                nullable: true
                description: Change this value to trigger a rolling restart.
                format: date-time
              podDisruptionBudget:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Limits evictions so that the cluster keeps its quorum.
                properties:
                  enabled:
                    type: boolean
                    description: Create a PodDisruptionBudget.
                    default: true
                default:
                  enabled: true
              nodeFailure:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: How to handle a pod whose machine has failed.
                properties:
                  replaceAfter:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 10'
                      message: 'must be at least 10s, so that a slow machine is not replaced: write a
                        duration such as 10m, 1h30m or 1d'
                    nullable: true
                    description: Replace the member after this duration, such as 10m. Never if unset.
                  maxPerHour:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 60
                    description: The most members that are replaced in one hour.
                    default: 1
                default:
                  maxPerHour: 1
              networkPolicy:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Ingress rules. An empty list allows all sources. Peer and admin ports are
                  always limited.
                properties:
                  enabled:
                    type: boolean
                    description: Create a NetworkPolicy for the members.
                    default: true
                  clientFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to reach port 7400.
                  metricsFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to reach port 7402.
                default:
                  enabled: true
              imagePullPolicy:
                type: string
                enum:
                - Always
                - IfNotPresent
                - Never
                description: Defaults to Always for the tag latest, otherwise IfNotPresent.
              imagePullSecrets:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A Secret in the same namespace.
                  properties:
                    name:
                      type: string
                      description: The name of the Secret.
                  required:
                  - name
                description: Secrets with the credentials to pull the image.
              monitoring:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Objects for the Prometheus operator.
                properties:
                  podMonitor:
                    type: boolean
                    description: Create a PodMonitor that scrapes the members.
                    default: false
                default:
                  podMonitor: false
              backup:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Scheduled backups. Each backup is verified by a test restore.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with storage credentials. Its keys are exposed as environment
                      variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup.
                  encryptionSecretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    nullable: true
                    description: 'A Secret whose entry `keys` has one key from `raftkv keygen` per line.
                      The first key encrypts backups, and all keys decrypt them. Keep a copy outside Kubernetes:
                      a backup cannot be restored without its key.'
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: ServiceAccount of the pods, for workload identity.
                  resources:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Resources of these pods.
                    properties:
                      requests:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Reserved resources. For a resource with neither a request nor a limit,
                          the defaults are 100m of CPU and 128Mi of memory. A member under load needs
                          256Mi.
                      limits:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Upper limits, as in a container. There are none by default.
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Additions to these pods. They also get the labels, annotations, nodeSelector
                      and tolerations of spec.podTemplate, unless overridden here.
                    properties:
                      labels:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      annotations:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      affinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. Members prefer separate machines, unless you set the
                          preferred terms of podAntiAffinity.
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        description: The labels that a Node must have to run the pods.
                      tolerations:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: The taints that the pods tolerate.
                      topologySpreadConstraints:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. If unset, members prefer separate zones.
                      priorityClassName:
                        type: string
                        description: The PriorityClass of the pods.
                  to:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    description: s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or pvc://CLAIM/FOLDER
                      for a volume claim in this namespace.
                  schedule:
                    type: string
                    maxLength: 100
                    x-kubernetes-validations:
                    - rule: self.matches('^(@[a-z]+( [0-9dhms]+)?|\\S+( +\\S+){4})$')
                      message: must be a cron schedule, such as '17 3 * * *'
                    nullable: true
                    description: Cron schedule in UTC. Defaults to daily between 03:00 and 04:00.
                  keep:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 10000
                    description: Number of verified backups to keep.
                    default: 14
                  keepFor:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 1 && duration(self.replace(''d'',
                        ''h'')).getSeconds() + (self.contains(''d'') ? int(self.find(''[0-9]+'')) * 23
                        * 3600 : 0) <= 8639913600'
                      message: must be a duration from 1s to 99999d, such as 30d or 1h30m
                    nullable: true
                    description: Also keep the backups needed to go back this far, such as 30d.
                  suspend:
                    type: boolean
                    description: Stop scheduled backups. Continuous archiving is not affected.
                    default: false
                  scratchSize:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    nullable: true
                    description: Size of the volume for the test restore. Defaults to storage.size.
                  continuous:
                    type: boolean
                    description: Archive every change continuously, for point-in-time recovery. Runs one
                      additional pod.
                    default: false
                  allowUnencrypted:
                    type: boolean
                    nullable: true
                    description: Without encryptionSecretName, write plain text even if the newest backup
                      in the folder is encrypted.
                required:
                - to
                nullable: true
              restore:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The backup to bootstrap from. Ignored if the volumes already hold data.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with storage credentials. Its keys are exposed as environment
                      variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup.
                  encryptionSecretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    nullable: true
                    description: 'A Secret whose entry `keys` has one key from `raftkv keygen` per line.
                      The first key encrypts backups, and all keys decrypt them. Keep a copy outside Kubernetes:
                      a backup cannot be restored without its key.'
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: ServiceAccount of the pods, for workload identity.
                  resources:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Resources of these pods.
                    properties:
                      requests:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Reserved resources. For a resource with neither a request nor a limit,
                          the defaults are 100m of CPU and 128Mi of memory. A member under load needs
                          256Mi.
                      limits:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Upper limits, as in a container. There are none by default.
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Additions to these pods. They also get the labels, annotations, nodeSelector
                      and tolerations of spec.podTemplate, unless overridden here.
                    properties:
                      labels:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      annotations:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      affinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. Members prefer separate machines, unless you set the
                          preferred terms of podAntiAffinity.
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        description: The labels that a Node must have to run the pods.
                      tolerations:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: The taints that the pods tolerate.
                      topologySpreadConstraints:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. If unset, members prefer separate zones.
                      priorityClassName:
                        type: string
                        description: The PriorityClass of the pods.
                  from:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    nullable: true
                    description: A cluster's backup folder, such as s3://BUCKET/FOLDER/NAMESPACE/NAME,
                      to restore its latest verified backup; or the URL of one backup. Defaults to this
                      cluster's folder under backup.to. Anything in that folder is read with the Secrets,
                      ServiceAccount and pod settings of backup, unless they are set here.
                  before:
                    type: string
                    nullable: true
                    description: The point in time to restore. Defaults to the latest state.
                    format: date-time
                  optional:
                    type: boolean
                    description: Start empty if the folder holds no backup, instead of failing.
                    default: false
                  discardNewer:
                    type: string
                    pattern: ^[0-9a-f]{8,32}$
                    nullable: true
                    description: Confirms a restore that discards newer backups. Set it to the cluster
                      ID that the RestoreFailed message names. It does not apply to later backups.
                nullable: true
              acceptLoss:
                type: string
                maxLength: 100
                nullable: true
                description: After a permanent loss of quorum, set this to status.recovery.accept to recover
                  from a surviving member. The value has no effect afterwards.
              tls:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: TLS settings. The operator creates a CA, and the members renew their own
                  certificates.
                properties:
                  mode:
                    type: string
                    enum:
                    - Optional
                    - Required
                    - Disabled
                    description: 'Optional: members use TLS and clients may. Required: clients must use
                      TLS. Disabled: plain HTTP. If unset, a new cluster uses Optional and an existing
                      one is unchanged. Enabling or disabling TLS triggers a rolling restart.'
                  secretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    description: A Secret with tls.crt and tls.key, served to clients that connect by
                      a name other than those of the Services.
                  secretForServices:
                    type: boolean
                    nullable: true
                    description: Serve the certificate of secretName for the client Service's names too.
                  clientCA:
                    type: string
                    pattern: '-----BEGIN CERTIFICATE-----'
                    maxLength: 65536
                    description: The CA certificates, in PEM format, that verify client certificates.
                  clientCAFrom:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Like clientCA, but from a Secret or ConfigMap, whose changes the members
                      load. Changing the reference triggers a rolling restart.
                    properties:
                      secretName:
                        type: string
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        maxLength: 253
                        description: The name of the Secret. Set either this or configMapName.
                      configMapName:
                        type: string
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        maxLength: 253
                        description: The name of the ConfigMap. Set either this or secretName.
                      key:
                        type: string
                        pattern: ^[-._a-zA-Z0-9]+$
                        maxLength: 253
                        description: The key that holds the certificates. Defaults to ca.crt.
                    x-kubernetes-validations:
                    - rule: has(self.secretName) != has(self.configMapName)
                      message: tls.clientCAFrom needs either secretName or configMapName
                    nullable: true
                  rotateAt:
                    type: string
                    description: Change this value to rotate the CA without downtime.
                    format: date-time
                x-kubernetes-validations:
                - rule: has(self.mode) || !(has(self.secretName) || has(self.rotateAt))
                  message: 'tls.secretName and tls.rotateAt need tls.mode: set it to Optional or Required'
                - rule: has(self.mode) || !has(self.clientCA)
                  message: 'tls.clientCA needs tls.mode: set it to Optional or Required'
                - rule: has(self.mode) || !has(self.clientCAFrom)
                  message: 'tls.clientCAFrom needs tls.mode: set it to Optional or Required'
                - rule: has(self.secretName) || !has(self.secretForServices) || !self.secretForServices
                  message: tls.secretForServices needs tls.secretName
              access:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: The permissions of one ServiceAccount, static token or client certificate.
                  properties:
                    serviceAccount:
                      type: string
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?([a-z0-9]([-.a-z0-9]*[a-z0-9])?|\*)$
                      maxLength: 317
                      description: A ServiceAccount, as name or namespace/name. The name * stands for
                        all accounts of the namespace.
                    tokenSHA256:
                      type: string
                      pattern: ^[0-9a-fA-F]{64}$
                      maxLength: 64
                      description: 'Hash of a static token: printf %s "$TOKEN" | sha256sum.'
                    commonName:
                      type: string
                      minLength: 1
                      maxLength: 256
                      description: The common name of a client certificate issued by tls.clientCA.
                    role:
                      type: string
                      enum:
                      - read
                      - write
                      - admin
                      description: 'read: read and watch keys. write: also change keys, leases and locks.
                        admin: also membership, backups and maintenance.'
                    prefix:
                      type: string
                      maxLength: 1024
                      description: Limits the grant to keys with this prefix.
                  required:
                  - role
                  x-kubernetes-validations:
                  - rule: '[has(self.serviceAccount), has(self.tokenSHA256), has(self.commonName)].exists_one(x,
                      x)'
                    message: each grant in access needs either serviceAccount or tokenSHA256 or commonName
                  - rule: self.role != 'admin' || !has(self.prefix) || size(self.prefix) == 0
                    message: the admin role applies to the whole cluster and cannot have a prefix
                maxItems: 256
                nullable: true
                description: Access grants. If set, every client must authenticate. If unset, and etcd
                  users are not enabled, a member serves only kubectl exec and port-forward.
              allowAnonymous:
                type: boolean
                nullable: true
                description: Give full access to every client that the network policy admits, unless access
                  is set or etcd users are enabled. A change restarts no pod.
              audit:
                type: string
                enum:
                - Changes
                - Writes
                description: 'What the audit log records in addition to rejected requests. Changes (the
                  default): administrative operations and backups. Writes: also key writes. Changing it
                  triggers a rolling restart.'
              override:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: 'Patches to the generated objects. Lists of named items are merged.


                  The value $delete deletes a field. A patch that sets a protected field is not applied,
                  and the Degraded condition names the field.'
                properties:
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the members' pods. A change triggers a rolling restart.
                  service:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the client Service.
                  podMonitor:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the PodMonitor.
                nullable: true
              upgrade:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: When an upgrade is finalized. Until then, spec.image can be set back.
                properties:
                  hold:
                    type: boolean
                    nullable: true
                    description: Do not finalize automatically.
                  finalizeLevel:
                    type: integer
                    format: int64
                    minimum: 1
                    nullable: true
                    description: Set this to status.upgrade.supportedLevel to finalize now, despite a
                      hold. The value has no effect on later upgrades.
                nullable: true
              paused:
                type: boolean
                description: Update the status, but change nothing.
                default: false
            required:
            - image
            x-kubernetes-validations:
            - rule: '!has(self.access) || dyn(self.access) == null || (has(self.tls) && has(self.tls.mode)
                && self.tls.mode != ''Disabled'')'
              message: access needs tls.mode Optional or Required, or tokens would be sent in clear text
            - rule: '!has(self.access) || dyn(self.access) == null || !self.access.exists(grant, has(grant.commonName))
                || (has(self.tls) && (has(self.tls.clientCA) || has(self.tls.clientCAFrom)))'
              message: a grant with commonName needs tls.clientCA or tls.clientCAFrom
            - rule: '!has(self.allowAnonymous) || dyn(self.allowAnonymous) != true || !self.networkPolicy.enabled
                || (has(self.networkPolicy.clientFrom) && size(self.networkPolicy.clientFrom) > 0)'
              message: 'allowAnonymous needs networkPolicy.clientFrom, which says who gets full access,
                or else networkPolicy.enabled: false'
            - rule: '!has(self.restore) || dyn(self.restore) == null || has(self.restore.from) || (has(self.backup)
                && dyn(self.backup) != null)'
              message: restore needs from, unless it restores this cluster's own backups under backup.to
          status:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            description: 'The observed state of the cluster.


              Fields that are marked as the operator''s own state let it resume its work after a restart,
              and are not meant for scripts. The others are reports. Edit neither kind: the operator also
              reads its earlier reports.'
            properties:
              observedGeneration:
                type: integer
                format: int64
                nullable: true
                description: The metadata.generation that this status describes.
              clusterID:
                type: string
                nullable: true
                description: The ID of the Raft cluster. A restore or a recovery creates a new one.
              bootstrap:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The members that the cluster was formed with.
                properties:
                  clusterID:
                    type: string
                  members:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A member, identified by its pod and the member ID stored on its volume.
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
                    description: The cluster already existed on the volumes.
                  restored:
                    type: boolean
                    description: The cluster is restored from a backup.
                  recoveredFrom:
                    type: string
                    nullable: true
                    description: ID of the cluster that this one replaced after a loss of quorum.
                  givenUp:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A member that is being replaced, with the UIDs of the pod and claim
                        to delete.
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
                description: The leader's pod.
              term:
                type: integer
                format: int64
                nullable: true
                description: The leader's Raft term.
              replicas:
                type: integer
                format: int64
                nullable: true
                description: The number of the members' pods.
              readyReplicas:
                type: integer
                format: int64
                nullable: true
                description: How many of the members' pods are ready.
              selector:
                type: string
                nullable: true
                description: The label selector of the members' pods.
              faultTolerance:
                type: integer
                format: int64
                nullable: true
                description: How many more voters can fail while writes continue.
              storageSize:
                type: string
                maxLength: 64
                nullable: true
                description: The operator's own state. Provisioned size of the largest claim, or 0 if
                  none is bound.
              storageClassName:
                type: string
                nullable: true
                description: The operator's own state. The class of new claims. Empty for the default
                  class.
              members:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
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
                description: The role and health of each member.
              hibernated:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A member, identified by its pod and the member ID stored on its volume.
                  properties:
                    pod:
                      type: string
                    memberID:
                      type: string
                  required:
                  - memberID
                  - pod
                description: The operator's own state. The members to start when the cluster wakes up.
              replacements:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A member that is being replaced, with the UIDs of the pod and claim to
                    delete.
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
                description: The operator's own state. Members replaced after a machine failure in the
                  last hour.
              placement:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The members' machines, and attempts to spread them.
                properties:
                  members:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: The machine on which a member last ran.
                      properties:
                        memberID:
                          type: string
                        machine:
                          type: string
                        movable:
                          type: boolean
                          description: Its volume has followed it to another machine.
                      required:
                      - machine
                      - memberID
                  machines:
                    type: integer
                    format: int64
                    description: The most machines that the voters have used at one time.
                  attempts:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Present while the voters could be spread better.
                    properties:
                      count:
                        type: integer
                        format: int64
                      nextAt:
                        type: string
                        nullable: true
                        description: The earliest time of the next attempt. Absent after the last one.
                        format: date-time
                    nullable: true
                  restarting:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: The pod of the attempt in progress.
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
                    nullable: true
                nullable: true
              storageClassChange:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. Present while the storage class changes.
                properties:
                  extraMember:
                    type: string
                    nullable: true
                    description: The pod that is added for the change. Its claim is deleted.
                nullable: true
              backup:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The state of backups and continuous archiving.
                properties:
                  folder:
                    type: string
                    nullable: true
                    description: The destination that the other fields describe.
                  movedAt:
                    type: string
                    nullable: true
                    description: When this destination replaced another one.
                  lastVerified:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: A backup that passed a test restore.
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
                    x-kubernetes-preserve-unknown-fields: true
                    description: A failed backup.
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
                    x-kubernetes-preserve-unknown-fields: true
                    description: An interruption of continuous archiving.
                    properties:
                      since:
                        type: string
                        description: The time up to which the archive is complete.
                        format: date-time
                      message:
                        type: string
                    required:
                    - message
                    - since
                    nullable: true
                  restorableFrom:
                    type: string
                    nullable: true
                    description: The earliest time that is known to be restorable.
                  restorableUntil:
                    type: string
                    nullable: true
                    description: The latest restorable time. Absent while archiving is up to date.
                nullable: true
              restore:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The backup that the cluster was restored from, or why the last attempt failed.
                properties:
                  url:
                    type: string
                    nullable: true
                  sourceClusterID:
                    type: string
                    nullable: true
                  sourceRevision:
                    type: integer
                    format: int64
                    nullable: true
                  restoredTo:
                    type: string
                    nullable: true
                  failure:
                    type: string
                    nullable: true
                nullable: true
              recovery:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The recovery that is possible after a loss of quorum.
                properties:
                  from:
                    type: string
                    description: The pod with the most recent log.
                  lost:
                    type: array
                    items:
                      type: string
                  accept:
                    type: string
                    description: The value to set in spec.acceptLoss.
                  message:
                    type: string
                required:
                - accept
                - from
                - message
                nullable: true
              tls:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The CAs and the progress of the TLS rollout. Only
                  plainClients is a report.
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
                    description: 'Peer connections. 0: plain text. 1: accept both, connect in plain text.
                      2: accept both, connect with TLS. 3: TLS only.'
                  since:
                    type: string
                    format: date-time
                  secret:
                    type: string
                    nullable: true
                    description: The Secret of the CA that issues certificates.
                  authorities:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A CA that clients trust. Its key is in a Secret that only the nodes
                        read.
                      properties:
                        secret:
                          type: string
                        certificate:
                          type: string
                        at:
                          type: string
                          format: date-time
                        retained:
                          type: boolean
                          description: The Secret outlives the cluster.
                        shortNames:
                          type: boolean
                          description: The CA may also issue for POD.NAME-peers[.NAMESPACE].
                        retiredAt:
                          type: string
                          nullable: true
                          description: When members stopped trusting this CA.
                          format: date-time
                      required:
                      - at
                      - certificate
                      - secret
                  rotatedAt:
                    type: string
                    nullable: true
                    description: The last tls.rotateAt that was handled.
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
              template:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The pod settings to fall back to if an update fails.
                properties:
                  working:
                    type: string
                    description: The pod settings that last worked on all members, as JSON.
                  withdrawn:
                    type: string
                    nullable: true
                    description: A hash of the pod settings that were withdrawn.
                  failure:
                    type: string
                    nullable: true
                    description: Why they were withdrawn.
                  retry:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Present if Kubernetes may yet accept them.
                    properties:
                      count:
                        type: integer
                        format: int64
                      nextAt:
                        type: string
                        nullable: true
                        description: The earliest time of the next attempt. Absent after the last one.
                        format: date-time
                    nullable: true
                required:
                - working
                nullable: true
              upgrade:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Whether the members can return to the previous release.
                properties:
                  state:
                    type: string
                    enum:
                    - Upgrading
                    - Pending
                    - Held
                    - Finalized
                  level:
                    type: integer
                    format: int64
                    description: The command level that the cluster uses.
                  supportedLevel:
                    type: integer
                    format: int64
                    description: The level after finalizing.
                  rollbackPossible:
                    type: boolean
                  rollbackTo:
                    type: string
                    nullable: true
                    description: The oldest release that can read the data.
                  rollbackUntil:
                    type: string
                    nullable: true
                    description: When the upgrade is finalized automatically.
                    format: date-time
                  heldBySpec:
                    type: boolean
                required:
                - level
                - rollbackPossible
                - state
                - supportedLevel
                nullable: true
              operation:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: A multi-step operation in progress.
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
                description: The operator's next steps.
              blockedBy:
                type: string
                nullable: true
                description: What the plan is waiting for.
              conditions:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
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
                description: Ready says whether the cluster serves and matches its spec. Degraded names
                  what needs attention.
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
            default:
              observedGeneration: -1
  - name: v1
    served: true
    storage: false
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
        description: 'A replicated key-value store: Raft members on persistent volumes.'
        required:
        - spec
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$') && size(self.metadata.name)
            <= 40
          message: 'the name must be a DNS label of at most 40 characters that starts with a letter: pods,
            services and labels are named after it'
        - rule: '!self.metadata.name.endsWith(''-peers'')'
          message: 'the name must not end in ''-peers'': it could collide with a headless Service'
        - rule: '!has(oldSelf.status) || !has(oldSelf.status.clusterID) || (has(self.status) && has(self.status.clusterID)
            && (self.status.clusterID == oldSelf.status.clusterID || (has(self.status.bootstrap) && has(self.status.bootstrap.recoveredFrom)
            && self.status.bootstrap.recoveredFrom == oldSelf.status.clusterID)))'
          message: status.clusterID cannot be changed once it is set
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.storage) && has(self.spec.storage.size)
            && ((type(self.spec.storage.size) == int || isQuantity(self.spec.storage.size.trim())) &&
            (type(self.spec.storage.size) == int ? quantity(''0'').add(int(self.spec.storage.size)) :
            quantity(self.spec.storage.size.trim())).compareTo(quantity(''0'')) == 0))'
          message: spec.storage.size must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.storage) && has(self.spec.storage.size) && ((type(self.spec.storage.size)
            == int || isQuantity(self.spec.storage.size.trim())) && (type(self.spec.storage.size) == int
            ? quantity(''0'').add(int(self.spec.storage.size)) : quantity(self.spec.storage.size.trim())).compareTo(quantity(''0''))
            == 0)) || (has(oldSelf.spec) && has(oldSelf.spec.storage) && has(oldSelf.spec.storage.size)
            && self.spec.storage.size == oldSelf.spec.storage.size)'
          message: spec.storage.size must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.scratchSize) && dyn(self.spec.backup.scratchSize) != null
            && ((type(self.spec.backup.scratchSize) == int || isQuantity(self.spec.backup.scratchSize.trim()))
            && (type(self.spec.backup.scratchSize) == int ? quantity(''0'').add(int(self.spec.backup.scratchSize))
            : quantity(self.spec.backup.scratchSize.trim())).compareTo(quantity(''0'')) == 0))'
          message: spec.backup.scratchSize must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.scratchSize)
            && dyn(self.spec.backup.scratchSize) != null && ((type(self.spec.backup.scratchSize) == int
            || isQuantity(self.spec.backup.scratchSize.trim())) && (type(self.spec.backup.scratchSize)
            == int ? quantity(''0'').add(int(self.spec.backup.scratchSize)) : quantity(self.spec.backup.scratchSize.trim())).compareTo(quantity(''0''))
            == 0)) || (has(oldSelf.spec) && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null
            && has(oldSelf.spec.backup.scratchSize) && dyn(oldSelf.spec.backup.scratchSize) != null &&
            self.spec.backup.scratchSize == oldSelf.spec.backup.scratchSize)'
          message: spec.backup.scratchSize must be more than 0, such as 1Gi
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.cpu) && (!(type(self.spec.resources.requests[''cpu''])
            == int || isQuantity(self.spec.resources.requests[''cpu''].trim())) || (type(self.spec.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu''])) : quantity(self.spec.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests'
          message: spec.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.cpu) && (!(type(self.spec.resources.requests[''cpu'']) ==
            int || isQuantity(self.spec.resources.requests[''cpu''].trim())) || (type(self.spec.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu''])) : quantity(self.spec.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests) && has(oldSelf.spec.resources.requests.cpu)
            && self.spec.resources.requests[''cpu''] == oldSelf.spec.resources.requests[''cpu''])'
          message: spec.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.cpu) && (!(type(self.spec.resources.limits[''cpu'']) ==
            int || isQuantity(self.spec.resources.limits[''cpu''].trim())) || (type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: spec.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && (!(type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            || (type(self.spec.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu'']))
            : quantity(self.spec.resources.limits[''cpu''].trim())).compareTo(quantity(''0'')) < 0)) ||
            self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.cpu) && self.spec.resources.limits[''cpu'']
            == oldSelf.spec.resources.limits[''cpu''])'
          message: spec.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.cpu) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && ((type(self.spec.resources.requests[''cpu'']) == int || isQuantity(self.spec.resources.requests[''cpu''].trim()))
            && (type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            && (type(self.spec.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu'']))
            : quantity(self.spec.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits'
          message: spec.resources.limits.cpu must be at least spec.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.cpu) && has(self.spec.resources.limits) && has(self.spec.resources.limits.cpu)
            && ((type(self.spec.resources.requests[''cpu'']) == int || isQuantity(self.spec.resources.requests[''cpu''].trim()))
            && (type(self.spec.resources.limits[''cpu'']) == int || isQuantity(self.spec.resources.limits[''cpu''].trim()))
            && (type(self.spec.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''cpu'']))
            : quantity(self.spec.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''cpu''])) : quantity(self.spec.resources.limits[''cpu''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests)
            && has(oldSelf.spec.resources.requests.cpu) && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.cpu)
            && self.spec.resources.requests[''cpu''] == oldSelf.spec.resources.requests[''cpu''] && self.spec.resources.limits[''cpu'']
            == oldSelf.spec.resources.limits[''cpu''])'
          message: spec.resources.limits.cpu must be at least spec.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.memory) && (!(type(self.spec.resources.requests[''memory''])
            == int || isQuantity(self.spec.resources.requests[''memory''].trim())) || (type(self.spec.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory''])) : quantity(self.spec.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests'
          message: 'spec.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.memory) && (!(type(self.spec.resources.requests[''memory''])
            == int || isQuantity(self.spec.resources.requests[''memory''].trim())) || (type(self.spec.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory''])) : quantity(self.spec.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.requests != self.spec.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests) && has(oldSelf.spec.resources.requests.memory)
            && self.spec.resources.requests[''memory''] == oldSelf.spec.resources.requests[''memory''])'
          message: 'spec.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.memory) && (!(type(self.spec.resources.limits[''memory''])
            == int || isQuantity(self.spec.resources.limits[''memory''].trim())) || (type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: 'spec.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && (!(type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            || (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0'')) < 0))
            || self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory) && self.spec.resources.limits[''memory'']
            == oldSelf.spec.resources.limits[''memory''])'
          message: 'spec.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi for MB
            or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests)
            && has(self.spec.resources.requests.memory) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.requests[''memory'']) == int || isQuantity(self.spec.resources.requests[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory'']))
            : quantity(self.spec.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits'
          message: spec.resources.limits.memory must be at least spec.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.requests) &&
            has(self.spec.resources.requests.memory) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.requests[''memory'']) == int || isQuantity(self.spec.resources.requests[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.requests[''memory'']))
            : quantity(self.spec.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())))))
            || self.spec.resources.requests != self.spec.resources.requests || self.spec.resources.limits
            != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources) && has(oldSelf.spec.resources.requests)
            && has(oldSelf.spec.resources.requests.memory) && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory)
            && self.spec.resources.requests[''memory''] == oldSelf.spec.resources.requests[''memory'']
            && self.spec.resources.limits[''memory''] == oldSelf.spec.resources.limits[''memory''])'
          message: spec.resources.limits.memory must be at least spec.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits)
            && has(self.spec.resources.limits.memory) && ((type(self.spec.resources.limits[''memory''])
            == int || isQuantity(self.spec.resources.limits[''memory''].trim())) && (type(self.spec.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory''])) : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi'')) <
            0)) || self.spec.resources.limits != self.spec.resources.limits'
          message: 'spec.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.resources) && has(self.spec.resources.limits) && has(self.spec.resources.limits.memory)
            && ((type(self.spec.resources.limits[''memory'']) == int || isQuantity(self.spec.resources.limits[''memory''].trim()))
            && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''0'')) > 0
            && (type(self.spec.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.resources.limits[''memory'']))
            : quantity(self.spec.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi'')) <
            0)) || self.spec.resources.limits != self.spec.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.resources)
            && has(oldSelf.spec.resources.limits) && has(oldSelf.spec.resources.limits.memory) && self.spec.resources.limits[''memory'']
            == oldSelf.spec.resources.limits[''memory''])'
          message: 'spec.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.cpu) && (!(type(self.spec.backup.resources.requests[''cpu''])
            == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim())) || (type(self.spec.backup.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu''])) : quantity(self.spec.backup.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests'
          message: spec.backup.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.cpu)
            && (!(type(self.spec.backup.resources.requests[''cpu'']) == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim()))
            || (type(self.spec.backup.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu'']))
            : quantity(self.spec.backup.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.requests) && has(oldSelf.spec.backup.resources.requests.cpu)
            && self.spec.backup.resources.requests[''cpu''] == oldSelf.spec.backup.resources.requests[''cpu''])'
          message: spec.backup.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu)
            && (!(type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            || (type(self.spec.backup.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu'']))
            : quantity(self.spec.backup.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu) &&
            (!(type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            || (type(self.spec.backup.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu'']))
            : quantity(self.spec.backup.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.cpu)
            && self.spec.backup.resources.limits[''cpu''] == oldSelf.spec.backup.resources.limits[''cpu''])'
          message: spec.backup.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.cpu) && has(self.spec.backup.resources.limits) &&
            has(self.spec.backup.resources.limits.cpu) && ((type(self.spec.backup.resources.requests[''cpu''])
            == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim())) && (type(self.spec.backup.resources.limits[''cpu''])
            == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim())) && (type(self.spec.backup.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu''])) : quantity(self.spec.backup.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu''])) : quantity(self.spec.backup.resources.limits[''cpu''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.cpu must be at least spec.backup.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.cpu)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.cpu) &&
            ((type(self.spec.backup.resources.requests[''cpu'']) == int || isQuantity(self.spec.backup.resources.requests[''cpu''].trim()))
            && (type(self.spec.backup.resources.limits[''cpu'']) == int || isQuantity(self.spec.backup.resources.limits[''cpu''].trim()))
            && (type(self.spec.backup.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''cpu'']))
            : quantity(self.spec.backup.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''cpu''])) : quantity(self.spec.backup.resources.limits[''cpu''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.backup) &&
            dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources) && has(oldSelf.spec.backup.resources.requests)
            && has(oldSelf.spec.backup.resources.requests.cpu) && has(oldSelf.spec.backup.resources.limits)
            && has(oldSelf.spec.backup.resources.limits.cpu) && self.spec.backup.resources.requests[''cpu'']
            == oldSelf.spec.backup.resources.requests[''cpu''] && self.spec.backup.resources.limits[''cpu'']
            == oldSelf.spec.backup.resources.limits[''cpu''])'
          message: spec.backup.resources.limits.cpu must be at least spec.backup.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.memory) && (!(type(self.spec.backup.resources.requests[''memory''])
            == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim())) || (type(self.spec.backup.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory''])) : quantity(self.spec.backup.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests'
          message: 'spec.backup.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.memory)
            && (!(type(self.spec.backup.resources.requests[''memory'']) == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim()))
            || (type(self.spec.backup.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory'']))
            : quantity(self.spec.backup.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.requests != self.spec.backup.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.requests) && has(oldSelf.spec.backup.resources.requests.memory)
            && self.spec.backup.resources.requests[''memory''] == oldSelf.spec.backup.resources.requests[''memory''])'
          message: 'spec.backup.resources.requests.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && (!(type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            || (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: 'spec.backup.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && (!(type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            || (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.memory)
            && self.spec.backup.resources.limits[''memory''] == oldSelf.spec.backup.resources.limits[''memory''])'
          message: 'spec.backup.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.requests) &&
            has(self.spec.backup.resources.requests.memory) && has(self.spec.backup.resources.limits)
            && has(self.spec.backup.resources.limits.memory) && ((type(self.spec.backup.resources.requests[''memory''])
            == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim())) && (type(self.spec.backup.resources.limits[''memory''])
            == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim())) && (type(self.spec.backup.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory''])) : quantity(self.spec.backup.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory''])) : quantity(self.spec.backup.resources.limits[''memory''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits'
          message: spec.backup.resources.limits.memory must be at least spec.backup.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.requests) && has(self.spec.backup.resources.requests.memory)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.requests[''memory'']) == int || isQuantity(self.spec.backup.resources.requests[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.requests[''memory'']))
            : quantity(self.spec.backup.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.backup.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory''])) : quantity(self.spec.backup.resources.limits[''memory''].trim())))))
            || self.spec.backup.resources.requests != self.spec.backup.resources.requests || self.spec.backup.resources.limits
            != self.spec.backup.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.backup) &&
            dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources) && has(oldSelf.spec.backup.resources.requests)
            && has(oldSelf.spec.backup.resources.requests.memory) && has(oldSelf.spec.backup.resources.limits)
            && has(oldSelf.spec.backup.resources.limits.memory) && self.spec.backup.resources.requests[''memory'']
            == oldSelf.spec.backup.resources.requests[''memory''] && self.spec.backup.resources.limits[''memory'']
            == oldSelf.spec.backup.resources.limits[''memory''])'
          message: spec.backup.resources.limits.memory must be at least spec.backup.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup)
            != null && has(self.spec.backup.resources) && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits'
          message: 'spec.backup.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.backup) && dyn(self.spec.backup) != null && has(self.spec.backup.resources)
            && has(self.spec.backup.resources.limits) && has(self.spec.backup.resources.limits.memory)
            && ((type(self.spec.backup.resources.limits[''memory'']) == int || isQuantity(self.spec.backup.resources.limits[''memory''].trim()))
            && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.backup.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.backup.resources.limits[''memory'']))
            : quantity(self.spec.backup.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.backup.resources.limits != self.spec.backup.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.backup) && dyn(oldSelf.spec.backup) != null && has(oldSelf.spec.backup.resources)
            && has(oldSelf.spec.backup.resources.limits) && has(oldSelf.spec.backup.resources.limits.memory)
            && self.spec.backup.resources.limits[''memory''] == oldSelf.spec.backup.resources.limits[''memory''])'
          message: 'spec.backup.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.cpu) && (!(type(self.spec.restore.resources.requests[''cpu''])
            == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim())) || (type(self.spec.restore.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu''])) : quantity(self.spec.restore.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests'
          message: spec.restore.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.cpu)
            && (!(type(self.spec.restore.resources.requests[''cpu'']) == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim()))
            || (type(self.spec.restore.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu'']))
            : quantity(self.spec.restore.resources.requests[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.requests) && has(oldSelf.spec.restore.resources.requests.cpu)
            && self.spec.restore.resources.requests[''cpu''] == oldSelf.spec.restore.resources.requests[''cpu''])'
          message: spec.restore.resources.requests.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.cpu) && (!(type(self.spec.restore.resources.limits[''cpu''])
            == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim())) || (type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.cpu)
            && (!(type(self.spec.restore.resources.limits[''cpu'']) == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim()))
            || (type(self.spec.restore.resources.limits[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu'']))
            : quantity(self.spec.restore.resources.limits[''cpu''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.cpu)
            && self.spec.restore.resources.limits[''cpu''] == oldSelf.spec.restore.resources.limits[''cpu''])'
          message: spec.restore.resources.limits.cpu must be a number of cores, such as 2 or 500m
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.cpu) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.cpu) && ((type(self.spec.restore.resources.requests[''cpu''])
            == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim())) && (type(self.spec.restore.resources.limits[''cpu''])
            == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim())) && (type(self.spec.restore.resources.requests[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu''])) : quantity(self.spec.restore.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.cpu must be at least spec.restore.resources.requests.cpu
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.cpu)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.cpu)
            && ((type(self.spec.restore.resources.requests[''cpu'']) == int || isQuantity(self.spec.restore.resources.requests[''cpu''].trim()))
            && (type(self.spec.restore.resources.limits[''cpu'']) == int || isQuantity(self.spec.restore.resources.limits[''cpu''].trim()))
            && (type(self.spec.restore.resources.requests[''cpu'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''cpu'']))
            : quantity(self.spec.restore.resources.requests[''cpu''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''cpu''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''cpu''])) : quantity(self.spec.restore.resources.limits[''cpu''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.restore) &&
            dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources) && has(oldSelf.spec.restore.resources.requests)
            && has(oldSelf.spec.restore.resources.requests.cpu) && has(oldSelf.spec.restore.resources.limits)
            && has(oldSelf.spec.restore.resources.limits.cpu) && self.spec.restore.resources.requests[''cpu'']
            == oldSelf.spec.restore.resources.requests[''cpu''] && self.spec.restore.resources.limits[''cpu'']
            == oldSelf.spec.restore.resources.limits[''cpu''])'
          message: spec.restore.resources.limits.cpu must be at least spec.restore.resources.requests.cpu
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.memory) && (!(type(self.spec.restore.resources.requests[''memory''])
            == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim())) || (type(self.spec.restore.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory''])) : quantity(self.spec.restore.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests'
          message: 'spec.restore.resources.requests.memory must be a size such as 256Mi or 1Gi: write
            Mi for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.memory)
            && (!(type(self.spec.restore.resources.requests[''memory'']) == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim()))
            || (type(self.spec.restore.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory'']))
            : quantity(self.spec.restore.resources.requests[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.requests != self.spec.restore.resources.requests || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.requests) && has(oldSelf.spec.restore.resources.requests.memory)
            && self.spec.restore.resources.requests[''memory''] == oldSelf.spec.restore.resources.requests[''memory''])'
          message: 'spec.restore.resources.requests.memory must be a size such as 256Mi or 1Gi: write
            Mi for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.memory) && (!(type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) || (type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: 'spec.restore.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && (!(type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            || (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.memory)
            && self.spec.restore.resources.limits[''memory''] == oldSelf.spec.restore.resources.limits[''memory''])'
          message: 'spec.restore.resources.limits.memory must be a size such as 256Mi or 1Gi: write Mi
            for MB or MiB, and Gi for GB or GiB'
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.requests) &&
            has(self.spec.restore.resources.requests.memory) && has(self.spec.restore.resources.limits)
            && has(self.spec.restore.resources.limits.memory) && ((type(self.spec.restore.resources.requests[''memory''])
            == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim())) && (type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) && (type(self.spec.restore.resources.requests[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory''])) : quantity(self.spec.restore.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits'
          message: spec.restore.resources.limits.memory must be at least spec.restore.resources.requests.memory
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.requests) && has(self.spec.restore.resources.requests.memory)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && ((type(self.spec.restore.resources.requests[''memory'']) == int || isQuantity(self.spec.restore.resources.requests[''memory''].trim()))
            && (type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            && (type(self.spec.restore.resources.requests[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.requests[''memory'']))
            : quantity(self.spec.restore.resources.requests[''memory''].trim())).isGreaterThan((type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())))))
            || self.spec.restore.resources.requests != self.spec.restore.resources.requests || self.spec.restore.resources.limits
            != self.spec.restore.resources.limits || (has(oldSelf.spec) && has(oldSelf.spec.restore) &&
            dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources) && has(oldSelf.spec.restore.resources.requests)
            && has(oldSelf.spec.restore.resources.requests.memory) && has(oldSelf.spec.restore.resources.limits)
            && has(oldSelf.spec.restore.resources.limits.memory) && self.spec.restore.resources.requests[''memory'']
            == oldSelf.spec.restore.resources.requests[''memory''] && self.spec.restore.resources.limits[''memory'']
            == oldSelf.spec.restore.resources.limits[''memory''])'
          message: spec.restore.resources.limits.memory must be at least spec.restore.resources.requests.memory
          fieldPath: .spec
        - rule: 'has(self.status) || !(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore)
            != null && has(self.spec.restore.resources) && has(self.spec.restore.resources.limits) &&
            has(self.spec.restore.resources.limits.memory) && ((type(self.spec.restore.resources.limits[''memory''])
            == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim())) && (type(self.spec.restore.resources.limits[''memory''])
            == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory''])) : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits'
          message: 'spec.restore.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        - rule: '!(has(self.spec) && has(self.spec.restore) && dyn(self.spec.restore) != null && has(self.spec.restore.resources)
            && has(self.spec.restore.resources.limits) && has(self.spec.restore.resources.limits.memory)
            && ((type(self.spec.restore.resources.limits[''memory'']) == int || isQuantity(self.spec.restore.resources.limits[''memory''].trim()))
            && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''0''))
            > 0 && (type(self.spec.restore.resources.limits[''memory'']) == int ? quantity(''0'').add(int(self.spec.restore.resources.limits[''memory'']))
            : quantity(self.spec.restore.resources.limits[''memory''].trim())).compareTo(quantity(''1Mi''))
            < 0)) || self.spec.restore.resources.limits != self.spec.restore.resources.limits || (has(oldSelf.spec)
            && has(oldSelf.spec.restore) && dyn(oldSelf.spec.restore) != null && has(oldSelf.spec.restore.resources)
            && has(oldSelf.spec.restore.resources.limits) && has(oldSelf.spec.restore.resources.limits.memory)
            && self.spec.restore.resources.limits[''memory''] == oldSelf.spec.restore.resources.limits[''memory''])'
          message: 'spec.restore.resources.limits.memory is less than 1Mi: write 512Mi, not 512 or 512m'
          fieldPath: .spec
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            description: The desired state of the cluster.
            properties:
              replicas:
                type: integer
                format: int64
                description: Number of voters, 0 to 9. 0 stops the pods and keeps the data.
                x-kubernetes-validations:
                - rule: self >= 0 && self <= 9
                  message: 'replicas must be between 0 (hibernate) and 9: more voters only make writes
                    slower'
                default: 3
              image:
                type: string
                minLength: 1
                maxLength: 512
                description: The members' image.
              storage:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Persistent storage of the members.
                properties:
                  size:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    description: Size of each member's volume. Volumes grow, but never shrink.
                    default: 1Gi
                  storageClassName:
                    type: string
                    nullable: true
                    description: Storage class. Uses the default class if unset. Changing it replaces
                      the volumes, one at a time.
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                      pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?)?$
                    maxProperties: 64
                    x-kubernetes-validations:
                    - rule: self.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'))
                      message: each key must be a name of at most 63 characters with an optional DNS prefix,
                        such as example.com/backup
                    - rule: self.all(key, !key.startsWith('raftkv.io/'))
                      message: the prefix raftkv.io/ is reserved for the operator
                    description: Labels for the members' claims only. A change restarts no pod.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    maxProperties: 64
                    x-kubernetes-validations:
                    - rule: self.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$'))
                      message: each key must be a name of at most 63 characters with an optional DNS prefix,
                        such as example.com/backup
                    - rule: self.all(key, !key.startsWith('raftkv.io/'))
                      message: the prefix raftkv.io/ is reserved for the operator
                    description: Annotations for the members' claims only. A change restarts no pod.
                  whenScaled:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: Whether to keep a member's claim after a scale-down.
                    default: Retain
                  whenDeleted:
                    type: string
                    enum:
                    - Retain
                    - Delete
                    description: Whether to keep the claims when the cluster is deleted.
                    default: Retain
                  quota:
                    type: string
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$') && quantity(self).compareTo(quantity('1Mi'))
                        >= 0 && quantity(self).compareTo(quantity('32Gi')) <= 0
                      message: must be a size from 1Mi to 32Gi, such as 4Gi
                    nullable: true
                    description: Maximum size of the store. Above it, only writes that free space are
                      accepted. Defaults to what fits on the volume, at most 2Gi. Changing it triggers
                      a rolling restart.
                  historyRetention:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 1 && duration(self.replace(''d'',
                        ''h'')).getSeconds() + (self.contains(''d'') ? int(self.find(''[0-9]+'')) * 23
                        * 3600 : 0) <= 604800'
                      message: must be a duration from 1s to 168h (7d), such as 1d or 1h30m
                    nullable: true
                    description: How long overwritten and deleted values can still be read and watched.
                      Defaults to 10m, and longer while the history fits in 32Mi. Changing it triggers
                      a rolling restart.
                x-kubernetes-validations:
                - rule: '!has(self.quota) || !isQuantity(self.quota) || !isQuantity(self.size) || quantity(self.size).compareTo(quantity(''200Mi'').add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)).add(quantity(self.quota)))
                    >= 0'
                  message: 'storage.quota is too large for storage.size: the volume must hold four times
                    the quota plus 200Mi'
                default:
                  size: 1Gi
                  whenScaled: Retain
                  whenDeleted: Retain
              resources:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Container resources. There is no default CPU limit, because throttling causes
                  elections.
                properties:
                  requests:
                    type: object
                    additionalProperties:
                      anyOf:
                      - enum:
                        - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                      - multipleOf: 1
                      x-kubernetes-int-or-string: true
                    description: Reserved resources. For a resource with neither a request nor a limit,
                      the defaults are 100m of CPU and 128Mi of memory. A member under load needs 256Mi.
                  limits:
                    type: object
                    additionalProperties:
                      anyOf:
                      - enum:
                        - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                      - multipleOf: 1
                      x-kubernetes-int-or-string: true
                    description: Upper limits, as in a container. There are none by default.
              raft:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Raft timing and snapshot settings.
                properties:
                  heartbeatIntervalMs:
                    type: integer
                    format: int64
                    minimum: 10
                    maximum: 10000
                    description: Interval between the leader's heartbeats.
                    default: 80
                  electionTimeoutMs:
                    type: integer
                    format: int64
                    minimum: 50
                    maximum: 60000
                    description: Time without a heartbeat before an election.
                    default: 300
                  snapshotMinBytes:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    description: Log growth that triggers a snapshot.
                    default: 64Mi
                x-kubernetes-validations:
                - rule: self.electionTimeoutMs >= 3 * self.heartbeatIntervalMs
                  message: 'raft.electionTimeoutMs must be at least 3 times raft.heartbeatIntervalMs:
                    otherwise a single late heartbeat starts an election'
                default:
                  heartbeatIntervalMs: 80
                  electionTimeoutMs: 300
                  snapshotMinBytes: 64Mi
              settings:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Sets the `raftkv node` flags of the same names. A change triggers a rolling
                  restart.
                properties:
                  maxValueBytes:
                    anyOf:
                    - enum:
                      - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                    - multipleOf: 1
                    x-kubernetes-int-or-string: true
                    description: The largest value that is accepted, such as 4Mi.
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'type(self) == int ? self >= 1 && self <= 16777216 : self.matches(r''^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$'')
                        && quantity(self).compareTo(quantity(''1'')) >= 0 && quantity(self).compareTo(quantity(''16Mi''))
                        <= 0'
                      message: must be a size from 1 to 16Mi
                  maxTxnOps:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 10000
                    nullable: true
                    description: The most comparisons, and operations per branch, in a transaction. Defaults
                      to 128.
                  maxWatchers:
                    type: integer
                    format: int64
                    minimum: 0
                    maximum: 1000000
                    nullable: true
                    description: The most concurrent watches and long polls on a member. The default depends
                      on its memory, and is at least 10000.
                  logLevel:
                    type: string
                    enum:
                    - debug
                    - info
                    - warning
                    - error
                    description: The lowest level that is logged. Defaults to info.
                  logFormat:
                    type: string
                    enum:
                    - text
                    - json
                    description: The format of the log. Defaults to text.
              inheritedMetadata:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Added to every object, pod and claim of the cluster. A change triggers a
                  rolling restart.
                properties:
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                    description: Labels for every object, pod and claim.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Annotations for every object, pod and claim.
              service:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The client Service.
                properties:
                  type:
                    type: string
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    description: How the Service is exposed.
                    default: ClusterIP
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the Service, for example to configure a load balancer.
                default:
                  type: ClusterIP
              podTemplate:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Additions to the pods.
                properties:
                  labels:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the pods.
                  annotations:
                    type: object
                    additionalProperties:
                      type: string
                    description: Added to the pods.
                  affinity:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: As in a pod. Members prefer separate machines, unless you set the preferred
                      terms of podAntiAffinity.
                  nodeSelector:
                    type: object
                    additionalProperties:
                      type: string
                    description: The labels that a Node must have to run the pods.
                  tolerations:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: The taints that the pods tolerate.
                  topologySpreadConstraints:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: As in a pod. If unset, members prefer separate zones.
                  priorityClassName:
                    type: string
                    description: The PriorityClass of the pods.
              restartAt:
                type: string
                nullable: true
                description: Change this value to trigger a rolling restart.
                format: date-time
              podDisruptionBudget:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Limits evictions so that the cluster keeps its quorum.
                properties:
                  enabled:
                    type: boolean
                    description: Create a PodDisruptionBudget.
                    default: true
                default:
                  enabled: true
              nodeFailure:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: How to handle a pod whose machine has failed.
                properties:
                  replaceAfter:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 10'
                      message: 'must be at least 10s, so that a slow machine is not replaced: write a
                        duration such as 10m, 1h30m or 1d'
                    nullable: true
                    description: Replace the member after this duration, such as 10m. Never if unset.
                  maxPerHour:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 60
                    description: The most members that are replaced in one hour.
                    default: 1
                default:
                  maxPerHour: 1
              networkPolicy:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Ingress rules. An empty list allows all sources. Peer and admin ports are
                  always limited.
                properties:
                  enabled:
                    type: boolean
                    description: Create a NetworkPolicy for the members.
                    default: true
                  clientFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to reach port 7400.
                  metricsFrom:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    description: NetworkPolicyPeers allowed to reach port 7402.
                default:
                  enabled: true
              imagePullPolicy:
                type: string
                enum:
                - Always
                - IfNotPresent
                - Never
                description: Defaults to Always for the tag latest, otherwise IfNotPresent.
              imagePullSecrets:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A Secret in the same namespace.
                  properties:
                    name:
                      type: string
                      description: The name of the Secret.
                  required:
                  - name
                description: Secrets with the credentials to pull the image.
              monitoring:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Objects for the Prometheus operator.
                properties:
                  podMonitor:
                    type: boolean
                    description: Create a PodMonitor that scrapes the members.
                    default: false
                default:
                  podMonitor: false
              backup:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Scheduled backups. Each backup is verified by a test restore.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with storage credentials. Its keys are exposed as environment
                      variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup.
                  encryptionSecretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    nullable: true
                    description: 'A Secret whose entry `keys` has one key from `raftkv keygen` per line.
                      The first key encrypts backups, and all keys decrypt them. Keep a copy outside Kubernetes:
                      a backup cannot be restored without its key.'
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: ServiceAccount of the pods, for workload identity.
                  resources:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Resources of these pods.
                    properties:
                      requests:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Reserved resources. For a resource with neither a request nor a limit,
                          the defaults are 100m of CPU and 128Mi of memory. A member under load needs
                          256Mi.
                      limits:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Upper limits, as in a container. There are none by default.
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Additions to these pods. They also get the labels, annotations, nodeSelector
                      and tolerations of spec.podTemplate, unless overridden here.
                    properties:
                      labels:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      annotations:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      affinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. Members prefer separate machines, unless you set the
                          preferred terms of podAntiAffinity.
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        description: The labels that a Node must have to run the pods.
                      tolerations:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: The taints that the pods tolerate.
                      topologySpreadConstraints:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. If unset, members prefer separate zones.
                      priorityClassName:
                        type: string
                        description: The PriorityClass of the pods.
                  to:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    description: s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or pvc://CLAIM/FOLDER
                      for a volume claim in this namespace.
                  schedule:
                    type: string
                    maxLength: 100
                    x-kubernetes-validations:
                    - rule: self.matches('^(@[a-z]+( [0-9dhms]+)?|\\S+( +\\S+){4})$')
                      message: must be a cron schedule, such as '17 3 * * *'
                    nullable: true
                    description: Cron schedule in UTC. Defaults to daily between 03:00 and 04:00.
                  keep:
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 10000
                    description: Number of verified backups to keep.
                    default: 14
                  keepFor:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: 'self != '''' && self.matches(r''^([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?$'')
                        && duration(self.replace(''d'', ''h'')).getSeconds() + (self.contains(''d'') ?
                        int(self.find(''[0-9]+'')) * 23 * 3600 : 0) >= 1 && duration(self.replace(''d'',
                        ''h'')).getSeconds() + (self.contains(''d'') ? int(self.find(''[0-9]+'')) * 23
                        * 3600 : 0) <= 8639913600'
                      message: must be a duration from 1s to 99999d, such as 30d or 1h30m
                    nullable: true
                    description: Also keep the backups needed to go back this far, such as 30d.
                  suspend:
                    type: boolean
                    description: Stop scheduled backups. Continuous archiving is not affected.
                    default: false
                  scratchSize:
                    type: string
                    minLength: 1
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: self.matches(r'^[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE])?$')
                      message: 'must be a size such as 256Mi or 1Gi: write Mi for MB or MiB, and Gi for
                        GB or GiB'
                    nullable: true
                    description: Size of the volume for the test restore. Defaults to storage.size.
                  continuous:
                    type: boolean
                    description: Archive every change continuously, for point-in-time recovery. Runs one
                      additional pod.
                    default: false
                  allowUnencrypted:
                    type: boolean
                    nullable: true
                    description: Without encryptionSecretName, write plain text even if the newest backup
                      in the folder is encrypted.
                required:
                - to
                nullable: true
              restore:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The backup to bootstrap from. Ignored if the volumes already hold data.
                properties:
                  secretName:
                    type: string
                    nullable: true
                    description: A Secret with storage credentials. Its keys are exposed as environment
                      variables, such as AWS_ACCESS_KEY_ID, and as files in /etc/raftkv/backup.
                  encryptionSecretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    nullable: true
                    description: 'A Secret whose entry `keys` has one key from `raftkv keygen` per line.
                      The first key encrypts backups, and all keys decrypt them. Keep a copy outside Kubernetes:
                      a backup cannot be restored without its key.'
                  serviceAccountName:
                    type: string
                    nullable: true
                    description: ServiceAccount of the pods, for workload identity.
                  resources:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Resources of these pods.
                    properties:
                      requests:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Reserved resources. For a resource with neither a request nor a limit,
                          the defaults are 100m of CPU and 128Mi of memory. A member under load needs
                          256Mi.
                      limits:
                        type: object
                        additionalProperties:
                          anyOf:
                          - enum:
                            - 'a whole number, or an amount with a unit: write 100m for 0.1 cores'
                          - multipleOf: 1
                          x-kubernetes-int-or-string: true
                        description: Upper limits, as in a container. There are none by default.
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Additions to these pods. They also get the labels, annotations, nodeSelector
                      and tolerations of spec.podTemplate, unless overridden here.
                    properties:
                      labels:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      annotations:
                        type: object
                        additionalProperties:
                          type: string
                        description: Added to the pods.
                      affinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. Members prefer separate machines, unless you set the
                          preferred terms of podAntiAffinity.
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        description: The labels that a Node must have to run the pods.
                      tolerations:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: The taints that the pods tolerate.
                      topologySpreadConstraints:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        description: As in a pod. If unset, members prefer separate zones.
                      priorityClassName:
                        type: string
                        description: The PriorityClass of the pods.
                  from:
                    type: string
                    maxLength: 1024
                    x-kubernetes-validations:
                    - rule: self.matches('^(s3|gs|az|pvc)://[^/]+(/.*)?$')
                      message: must be s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or
                        pvc://CLAIM/FOLDER
                    nullable: true
                    description: A cluster's backup folder, such as s3://BUCKET/FOLDER/NAMESPACE/NAME,
                      to restore its latest verified backup; or the URL of one backup. Defaults to this
                      cluster's folder under backup.to. Anything in that folder is read with the Secrets,
                      ServiceAccount and pod settings of backup, unless they are set here.
                  before:
                    type: string
                    nullable: true
                    description: The point in time to restore. Defaults to the latest state.
                    format: date-time
                  optional:
                    type: boolean
                    description: Start empty if the folder holds no backup, instead of failing.
                    default: false
                  discardNewer:
                    type: string
                    pattern: ^[0-9a-f]{8,32}$
                    nullable: true
                    description: Confirms a restore that discards newer backups. Set it to the cluster
                      ID that the RestoreFailed message names. It does not apply to later backups.
                nullable: true
              acceptLoss:
                type: string
                maxLength: 100
                nullable: true
                description: After a permanent loss of quorum, set this to status.recovery.accept to recover
                  from a surviving member. The value has no effect afterwards.
              tls:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: TLS settings. The operator creates a CA, and the members renew their own
                  certificates.
                properties:
                  mode:
                    type: string
                    enum:
                    - Optional
                    - Required
                    - Disabled
                    description: 'Optional: members use TLS and clients may. Required: clients must use
                      TLS. Disabled: plain HTTP. If unset, a new cluster uses Optional and an existing
                      one is unchanged. Enabling or disabling TLS triggers a rolling restart.'
                  secretName:
                    type: string
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    maxLength: 253
                    description: A Secret with tls.crt and tls.key, served to clients that connect by
                      a name other than those of the Services.
                  secretForServices:
                    type: boolean
                    nullable: true
                    description: Serve the certificate of secretName for the client Service's names too.
                  clientCA:
                    type: string
                    pattern: '-----BEGIN CERTIFICATE-----'
                    maxLength: 65536
                    description: The CA certificates, in PEM format, that verify client certificates.
                  clientCAFrom:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Like clientCA, but from a Secret or ConfigMap, whose changes the members
                      load. Changing the reference triggers a rolling restart.
                    properties:
                      secretName:
                        type: string
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        maxLength: 253
                        description: The name of the Secret. Set either this or configMapName.
                      configMapName:
                        type: string
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        maxLength: 253
                        description: The name of the ConfigMap. Set either this or secretName.
                      key:
                        type: string
                        pattern: ^[-._a-zA-Z0-9]+$
                        maxLength: 253
                        description: The key that holds the certificates. Defaults to ca.crt.
                    x-kubernetes-validations:
                    - rule: has(self.secretName) != has(self.configMapName)
                      message: tls.clientCAFrom needs either secretName or configMapName
                    nullable: true
                  rotateAt:
                    type: string
                    description: Change this value to rotate the CA without downtime.
                    format: date-time
                x-kubernetes-validations:
                - rule: has(self.mode) || !(has(self.secretName) || has(self.rotateAt))
                  message: 'tls.secretName and tls.rotateAt need tls.mode: set it to Optional or Required'
                - rule: has(self.mode) || !has(self.clientCA)
                  message: 'tls.clientCA needs tls.mode: set it to Optional or Required'
                - rule: has(self.mode) || !has(self.clientCAFrom)
                  message: 'tls.clientCAFrom needs tls.mode: set it to Optional or Required'
                - rule: has(self.secretName) || !has(self.secretForServices) || !self.secretForServices
                  message: tls.secretForServices needs tls.secretName
              access:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: The permissions of one ServiceAccount, static token or client certificate.
                  properties:
                    serviceAccount:
                      type: string
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?([a-z0-9]([-.a-z0-9]*[a-z0-9])?|\*)$
                      maxLength: 317
                      description: A ServiceAccount, as name or namespace/name. The name * stands for
                        all accounts of the namespace.
                    tokenSHA256:
                      type: string
                      pattern: ^[0-9a-fA-F]{64}$
                      maxLength: 64
                      description: 'Hash of a static token: printf %s "$TOKEN" | sha256sum.'
                    commonName:
                      type: string
                      minLength: 1
                      maxLength: 256
                      description: The common name of a client certificate issued by tls.clientCA.
                    role:
                      type: string
                      enum:
                      - read
                      - write
                      - admin
                      description: 'read: read and watch keys. write: also change keys, leases and locks.
                        admin: also membership, backups and maintenance.'
                    prefix:
                      type: string
                      maxLength: 1024
                      description: Limits the grant to keys with this prefix.
                  required:
                  - role
                  x-kubernetes-validations:
                  - rule: '[has(self.serviceAccount), has(self.tokenSHA256), has(self.commonName)].exists_one(x,
                      x)'
                    message: each grant in access needs either serviceAccount or tokenSHA256 or commonName
                  - rule: self.role != 'admin' || !has(self.prefix) || size(self.prefix) == 0
                    message: the admin role applies to the whole cluster and cannot have a prefix
                maxItems: 256
                nullable: true
                description: Access grants. If set, every client must authenticate. If unset, and etcd
                  users are not enabled, a member serves only kubectl exec and port-forward.
              allowAnonymous:
                type: boolean
                nullable: true
                description: Give full access to every client that the network policy admits, unless access
                  is set or etcd users are enabled. A change restarts no pod.
              audit:
                type: string
                enum:
                - Changes
                - Writes
                description: 'What the audit log records in addition to rejected requests. Changes (the
                  default): administrative operations and backups. Writes: also key writes. Changing it
                  triggers a rolling restart.'
              override:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: 'Patches to the generated objects. Lists of named items are merged.


                  The value $delete deletes a field. A patch that sets a protected field is not applied,
                  and the Degraded condition names the field.'
                properties:
                  podTemplate:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the members' pods. A change triggers a rolling restart.
                  service:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the client Service.
                  podMonitor:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Patches the PodMonitor.
                nullable: true
              upgrade:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: When an upgrade is finalized. Until then, spec.image can be set back.
                properties:
                  hold:
                    type: boolean
                    nullable: true
                    description: Do not finalize automatically.
                  finalizeLevel:
                    type: integer
                    format: int64
                    minimum: 1
                    nullable: true
                    description: Set this to status.upgrade.supportedLevel to finalize now, despite a
                      hold. The value has no effect on later upgrades.
                nullable: true
              paused:
                type: boolean
                description: Update the status, but change nothing.
                default: false
            required:
            - image
            x-kubernetes-validations:
            - rule: '!has(self.access) || dyn(self.access) == null || (has(self.tls) && has(self.tls.mode)
                && self.tls.mode != ''Disabled'')'
              message: access needs tls.mode Optional or Required, or tokens would be sent in clear text
            - rule: '!has(self.access) || dyn(self.access) == null || !self.access.exists(grant, has(grant.commonName))
                || (has(self.tls) && (has(self.tls.clientCA) || has(self.tls.clientCAFrom)))'
              message: a grant with commonName needs tls.clientCA or tls.clientCAFrom
            - rule: '!has(self.allowAnonymous) || dyn(self.allowAnonymous) != true || !self.networkPolicy.enabled
                || (has(self.networkPolicy.clientFrom) && size(self.networkPolicy.clientFrom) > 0)'
              message: 'allowAnonymous needs networkPolicy.clientFrom, which says who gets full access,
                or else networkPolicy.enabled: false'
            - rule: '!has(self.restore) || dyn(self.restore) == null || has(self.restore.from) || (has(self.backup)
                && dyn(self.backup) != null)'
              message: restore needs from, unless it restores this cluster's own backups under backup.to
          status:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            description: 'The observed state of the cluster.


              Fields that are marked as the operator''s own state let it resume its work after a restart,
              and are not meant for scripts. The others are reports. Edit neither kind: the operator also
              reads its earlier reports.'
            properties:
              observedGeneration:
                type: integer
                format: int64
                nullable: true
                description: The metadata.generation that this status describes.
              clusterID:
                type: string
                nullable: true
                description: The ID of the Raft cluster. A restore or a recovery creates a new one.
              bootstrap:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The members that the cluster was formed with.
                properties:
                  clusterID:
                    type: string
                  members:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A member, identified by its pod and the member ID stored on its volume.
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
                    description: The cluster already existed on the volumes.
                  restored:
                    type: boolean
                    description: The cluster is restored from a backup.
                  recoveredFrom:
                    type: string
                    nullable: true
                    description: ID of the cluster that this one replaced after a loss of quorum.
                  givenUp:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A member that is being replaced, with the UIDs of the pod and claim
                        to delete.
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
                description: The leader's pod.
              term:
                type: integer
                format: int64
                nullable: true
                description: The leader's Raft term.
              replicas:
                type: integer
                format: int64
                nullable: true
                description: The number of the members' pods.
              readyReplicas:
                type: integer
                format: int64
                nullable: true
                description: How many of the members' pods are ready.
              selector:
                type: string
                nullable: true
                description: The label selector of the members' pods.
              faultTolerance:
                type: integer
                format: int64
                nullable: true
                description: How many more voters can fail while writes continue.
              storageSize:
                type: string
                maxLength: 64
                nullable: true
                description: The operator's own state. Provisioned size of the largest claim, or 0 if
                  none is bound.
              storageClassName:
                type: string
                nullable: true
                description: The operator's own state. The class of new claims. Empty for the default
                  class.
              members:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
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
                description: The role and health of each member.
              hibernated:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A member, identified by its pod and the member ID stored on its volume.
                  properties:
                    pod:
                      type: string
                    memberID:
                      type: string
                  required:
                  - memberID
                  - pod
                description: The operator's own state. The members to start when the cluster wakes up.
              replacements:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  description: A member that is being replaced, with the UIDs of the pod and claim to
                    delete.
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
                description: The operator's own state. Members replaced after a machine failure in the
                  last hour.
              placement:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The members' machines, and attempts to spread them.
                properties:
                  members:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: The machine on which a member last ran.
                      properties:
                        memberID:
                          type: string
                        machine:
                          type: string
                        movable:
                          type: boolean
                          description: Its volume has followed it to another machine.
                      required:
                      - machine
                      - memberID
                  machines:
                    type: integer
                    format: int64
                    description: The most machines that the voters have used at one time.
                  attempts:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Present while the voters could be spread better.
                    properties:
                      count:
                        type: integer
                        format: int64
                      nextAt:
                        type: string
                        nullable: true
                        description: The earliest time of the next attempt. Absent after the last one.
                        format: date-time
                    nullable: true
                  restarting:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: The pod of the attempt in progress.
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
                    nullable: true
                nullable: true
              storageClassChange:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. Present while the storage class changes.
                properties:
                  extraMember:
                    type: string
                    nullable: true
                    description: The pod that is added for the change. Its claim is deleted.
                nullable: true
              backup:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The state of backups and continuous archiving.
                properties:
                  folder:
                    type: string
                    nullable: true
                    description: The destination that the other fields describe.
                  movedAt:
                    type: string
                    nullable: true
                    description: When this destination replaced another one.
                  lastVerified:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: A backup that passed a test restore.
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
                    x-kubernetes-preserve-unknown-fields: true
                    description: A failed backup.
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
                    x-kubernetes-preserve-unknown-fields: true
                    description: An interruption of continuous archiving.
                    properties:
                      since:
                        type: string
                        description: The time up to which the archive is complete.
                        format: date-time
                      message:
                        type: string
                    required:
                    - message
                    - since
                    nullable: true
                  restorableFrom:
                    type: string
                    nullable: true
                    description: The earliest time that is known to be restorable.
                  restorableUntil:
                    type: string
                    nullable: true
                    description: The latest restorable time. Absent while archiving is up to date.
                nullable: true
              restore:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The backup that the cluster was restored from, or why the last attempt failed.
                properties:
                  url:
                    type: string
                    nullable: true
                  sourceClusterID:
                    type: string
                    nullable: true
                  sourceRevision:
                    type: integer
                    format: int64
                    nullable: true
                  restoredTo:
                    type: string
                    nullable: true
                  failure:
                    type: string
                    nullable: true
                nullable: true
              recovery:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The recovery that is possible after a loss of quorum.
                properties:
                  from:
                    type: string
                    description: The pod with the most recent log.
                  lost:
                    type: array
                    items:
                      type: string
                  accept:
                    type: string
                    description: The value to set in spec.acceptLoss.
                  message:
                    type: string
                required:
                - accept
                - from
                - message
                nullable: true
              tls:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The CAs and the progress of the TLS rollout. Only
                  plainClients is a report.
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
                    description: 'Peer connections. 0: plain text. 1: accept both, connect in plain text.
                      2: accept both, connect with TLS. 3: TLS only.'
                  since:
                    type: string
                    format: date-time
                  secret:
                    type: string
                    nullable: true
                    description: The Secret of the CA that issues certificates.
                  authorities:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      description: A CA that clients trust. Its key is in a Secret that only the nodes
                        read.
                      properties:
                        secret:
                          type: string
                        certificate:
                          type: string
                        at:
                          type: string
                          format: date-time
                        retained:
                          type: boolean
                          description: The Secret outlives the cluster.
                        shortNames:
                          type: boolean
                          description: The CA may also issue for POD.NAME-peers[.NAMESPACE].
                        retiredAt:
                          type: string
                          nullable: true
                          description: When members stopped trusting this CA.
                          format: date-time
                      required:
                      - at
                      - certificate
                      - secret
                  rotatedAt:
                    type: string
                    nullable: true
                    description: The last tls.rotateAt that was handled.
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
              template:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: The operator's own state. The pod settings to fall back to if an update fails.
                properties:
                  working:
                    type: string
                    description: The pod settings that last worked on all members, as JSON.
                  withdrawn:
                    type: string
                    nullable: true
                    description: A hash of the pod settings that were withdrawn.
                  failure:
                    type: string
                    nullable: true
                    description: Why they were withdrawn.
                  retry:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    description: Present if Kubernetes may yet accept them.
                    properties:
                      count:
                        type: integer
                        format: int64
                      nextAt:
                        type: string
                        nullable: true
                        description: The earliest time of the next attempt. Absent after the last one.
                        format: date-time
                    nullable: true
                required:
                - working
                nullable: true
              upgrade:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: Whether the members can return to the previous release.
                properties:
                  state:
                    type: string
                    enum:
                    - Upgrading
                    - Pending
                    - Held
                    - Finalized
                  level:
                    type: integer
                    format: int64
                    description: The command level that the cluster uses.
                  supportedLevel:
                    type: integer
                    format: int64
                    description: The level after finalizing.
                  rollbackPossible:
                    type: boolean
                  rollbackTo:
                    type: string
                    nullable: true
                    description: The oldest release that can read the data.
                  rollbackUntil:
                    type: string
                    nullable: true
                    description: When the upgrade is finalized automatically.
                    format: date-time
                  heldBySpec:
                    type: boolean
                required:
                - level
                - rollbackPossible
                - state
                - supportedLevel
                nullable: true
              operation:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                description: A multi-step operation in progress.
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
                description: The operator's next steps.
              blockedBy:
                type: string
                nullable: true
                description: What the plan is waiting for.
              conditions:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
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
                description: Ready says whether the cluster serves and matches its spec. Degraded names
                  what needs attention.
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
            default:
              observedGeneration: -1
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: raftkv-operator-edit
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
    rbac.authorization.k8s.io/aggregate-to-edit: 'true'
    rbac.authorization.k8s.io/aggregate-to-admin: 'true'
rules:
- apiGroups:
  - raftkv.io
  resources:
  - raftkvclusters
  - raftkvclusters/scale
  verbs:
  - get
  - list
  - watch
  - create
  - update
  - patch
  - delete
  - deletecollection
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: raftkv-operator-view
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
    rbac.authorization.k8s.io/aggregate-to-view: 'true'
rules:
- apiGroups:
  - raftkv.io
  resources:
  - raftkvclusters
  - raftkvclusters/scale
  verbs:
  - get
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: raftkv-operator
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
rules:
- apiGroups:
  - raftkv.io
  resources:
  - raftkvclusters
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - raftkv.io
  resources:
  - raftkvclusters/status
  verbs:
  - update
- apiGroups:
  - raftkv.io
  resources:
  - raftkvclusters/finalizers
  verbs:
  - update
- apiGroups:
  - apps
  resources:
  - deployments
  - statefulsets
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - configmaps
  - serviceaccounts
  - services
  verbs:
  - get
  - list
  - watch
  - create
  - patch
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - create
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
  - watch
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - persistentvolumeclaims
  verbs:
  - get
  - list
  - watch
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - list
  - create
- apiGroups:
  - discovery.k8s.io
  resources:
  - endpointslices
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - policy
  resources:
  - poddisruptionbudgets
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - networking.k8s.io
  resources:
  - networkpolicies
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - batch
  resources:
  - cronjobs
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - batch
  resources:
  - jobs
  verbs:
  - get
  - list
  - watch
  - create
  - delete
- apiGroups:
  - monitoring.coreos.com
  resources:
  - podmonitors
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: raftkv-operator-nodes-raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
rules:
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - list
- apiGroups:
  - ''
  resources:
  - persistentvolumes
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: raftkv-operator
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: raftkv-operator
subjects:
- kind: ServiceAccount
  name: raftkv-operator
  namespace: raftkv-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: raftkv-operator-nodes-raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: raftkv-operator-nodes-raftkv-system
subjects:
- kind: ServiceAccount
  name: raftkv-operator
  namespace: raftkv-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: raftkv-operator-lease
  namespace: raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
rules:
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - create
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  resourceNames:
  - raftkv-operator
  - raftkv-operator.raftkv
  verbs:
  - get
  - update
- apiGroups:
  - ''
  resources:
  - serviceaccounts/token
  resourceNames:
  - raftkv-operator
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: raftkv-operator-lease
  namespace: raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: raftkv-operator-lease
subjects:
- kind: ServiceAccount
  name: raftkv-operator
  namespace: raftkv-system
---
apiVersion: v1
kind: Service
metadata:
  name: raftkv-operator-metrics
  namespace: raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
spec:
  selector:
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/instance: raftkv
  ports:
  - name: metrics
    port: 8080
    targetPort: metrics
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftkv-operator
  namespace: raftkv-system
  labels:
    app.kubernetes.io/instance: raftkv
    app.kubernetes.io/managed-by: kubectl
    app.kubernetes.io/name: raftkv-operator
    app.kubernetes.io/version: 2.0.0
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv-operator
      app.kubernetes.io/instance: raftkv
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: raftkv
        app.kubernetes.io/managed-by: kubectl
        app.kubernetes.io/name: raftkv-operator
        app.kubernetes.io/version: 2.0.0
    spec:
      serviceAccountName: raftkv-operator
      enableServiceLinks: false
      terminationGracePeriodSeconds: 20
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: operator
        image: raftkv:dev
        command:
        - raftkv-operator
        env:
        - name: RAFTKV_OPERATOR_NAMESPACES
          value: ''
        - name: RAFTKV_OPERATOR_OWN_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: RAFTKV_OPERATOR_RELEASE
          value: raftkv
        - name: RAFTKV_OPERATOR_OPENSHIFT
          value: auto
        - name: RAFTKV_OPERATOR_IDENTITY
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: RAFTKV_OPERATOR_METRICS_ADDR
          value: 0.0.0.0:8080
        - name: RAFTKV_OPERATOR_LOG_LEVEL
          value: info
        - name: RAFTKV_OPERATOR_LOG_FORMAT
          value: json
        - name: TMPDIR
          value: /dev/shm
        ports:
        - name: metrics
          containerPort: 8080
        startupProbe:
          httpGet:
            path: /livez
            port: metrics
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 300
        livenessProbe:
          httpGet:
            path: /livez
            port: metrics
          periodSeconds: 10
          timeoutSeconds: 5
        readinessProbe:
          httpGet:
            path: /livez
            port: metrics
          periodSeconds: 2
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        resources:
          requests:
            cpu: 100m
            memory: 160Mi
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 30
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 30
