# Generated from operator/raftkv_operator/model by `make manifests`. Do not edit.
- expression: size([object.?spec.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in ["replicas",
    "image", "storage", "resources", "raft", "settings", "inheritedMetadata", "service", "podTemplate",
    "restartAt", "podDisruptionBudget", "nodeFailure", "networkPolicy", "imagePullPolicy", "imagePullSecrets",
    "monitoring", "backup", "restore", "acceptLoss", "tls", "access", "allowAnonymous", "audit", "override",
    "upgrade", "paused"]) && !(oldObject != null && [oldObject.?spec.orValue(null)].filter(v, v != null).exists(old,
    k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.'' + [object.?spec.orValue(null)].filter(v, v != null).map(v,
    v.filter(k, !(k in ["replicas", "image", "storage", "resources", "raft", "settings", "inheritedMetadata",
    "service", "podTemplate", "restartAt", "podDisruptionBudget", "nodeFailure", "networkPolicy", "imagePullPolicy",
    "imagePullSecrets", "monitoring", "backup", "restore", "acceptLoss", "tls", "access", "allowAnonymous",
    "audit", "override", "upgrade", "paused"]) && !(oldObject != null && [oldObject.?spec.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?storage.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in
    ["size", "storageClassName", "labels", "annotations", "whenScaled", "whenDeleted", "quota", "historyRetention"])
    && !(oldObject != null && [oldObject.?spec.?storage.orValue(null)].filter(v, v != null).exists(old,
    k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.storage.'' + [object.?spec.?storage.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["size", "storageClassName", "labels", "annotations", "whenScaled",
    "whenDeleted", "quota", "historyRetention"]) && !(oldObject != null && [oldObject.?spec.?storage.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?resources.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.resources.'' + [object.?spec.?resources.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?raft.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in ["heartbeatIntervalMs",
    "electionTimeoutMs", "snapshotMinBytes"]) && !(oldObject != null && [oldObject.?spec.?raft.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.raft.'' + [object.?spec.?raft.orValue(null)].filter(v, v !=
    null).map(v, v.filter(k, !(k in ["heartbeatIntervalMs", "electionTimeoutMs", "snapshotMinBytes"])
    && !(oldObject != null && [oldObject.?spec.?raft.orValue(null)].filter(v, v != null).exists(old, k
    in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?settings.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["maxValueBytes", "maxTxnOps", "maxWatchers", "logLevel", "logFormat"]) && !(oldObject != null
    && [oldObject.?spec.?settings.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)) == 0
  messageExpression: '''unknown field spec.settings.'' + [object.?spec.?settings.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["maxValueBytes", "maxTxnOps", "maxWatchers", "logLevel", "logFormat"])
    && !(oldObject != null && [oldObject.?spec.?settings.orValue(null)].filter(v, v != null).exists(old,
    k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?inheritedMetadata.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["labels", "annotations"]) && !(oldObject != null && [oldObject.?spec.?inheritedMetadata.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.inheritedMetadata.'' + [object.?spec.?inheritedMetadata.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["labels", "annotations"]) && !(oldObject != null && [oldObject.?spec.?inheritedMetadata.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?service.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in
    ["type", "annotations"]) && !(oldObject != null && [oldObject.?spec.?service.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.service.'' + [object.?spec.?service.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["type", "annotations"]) && !(oldObject != null && [oldObject.?spec.?service.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?podTemplate.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["labels", "annotations", "affinity", "nodeSelector", "tolerations", "topologySpreadConstraints",
    "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.podTemplate.'' + [object.?spec.?podTemplate.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["labels", "annotations", "affinity", "nodeSelector", "tolerations",
    "topologySpreadConstraints", "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?podDisruptionBudget.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["enabled"]) && !(oldObject != null && [oldObject.?spec.?podDisruptionBudget.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.podDisruptionBudget.'' + [object.?spec.?podDisruptionBudget.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["enabled"]) && !(oldObject != null && [oldObject.?spec.?podDisruptionBudget.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?nodeFailure.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["replaceAfter", "maxPerHour"]) && !(oldObject != null && [oldObject.?spec.?nodeFailure.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.nodeFailure.'' + [object.?spec.?nodeFailure.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["replaceAfter", "maxPerHour"]) && !(oldObject != null && [oldObject.?spec.?nodeFailure.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?networkPolicy.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["enabled", "clientFrom", "metricsFrom"]) && !(oldObject != null && [oldObject.?spec.?networkPolicy.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.networkPolicy.'' + [object.?spec.?networkPolicy.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["enabled", "clientFrom", "metricsFrom"]) && !(oldObject != null
    && [oldObject.?spec.?networkPolicy.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: 'size((object.?spec.?imagePullSecrets.orValue(null) == null ? [] : object.?spec.?imagePullSecrets.orValue(null)).filter(v,
    v != null).map(v, v.filter(k, !(k in ["name"]) && !(oldObject != null && (oldObject.?spec.?imagePullSecrets.orValue(null)
    == null ? [] : oldObject.?spec.?imagePullSecrets.orValue(null)).filter(v, v != null).exists(old, k
    in old)))).filter(found, size(found) > 0)) == 0'
  messageExpression: '''unknown field spec.imagePullSecrets.'' + (object.?spec.?imagePullSecrets.orValue(null)
    == null ? [] : object.?spec.?imagePullSecrets.orValue(null)).filter(v, v != null).map(v, v.filter(k,
    !(k in ["name"]) && !(oldObject != null && (oldObject.?spec.?imagePullSecrets.orValue(null) == null
    ? [] : oldObject.?spec.?imagePullSecrets.orValue(null)).filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: size([object.?spec.?monitoring.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["podMonitor"]) && !(oldObject != null && [oldObject.?spec.?monitoring.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.monitoring.'' + [object.?spec.?monitoring.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["podMonitor"]) && !(oldObject != null && [oldObject.?spec.?monitoring.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?backup.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in
    ["secretName", "encryptionSecretName", "serviceAccountName", "resources", "podTemplate", "to", "schedule",
    "keep", "keepFor", "suspend", "scratchSize", "continuous", "allowUnencrypted"]) && !(oldObject !=
    null && [oldObject.?spec.?backup.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)) == 0
  messageExpression: '''unknown field spec.backup.'' + [object.?spec.?backup.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["secretName", "encryptionSecretName", "serviceAccountName",
    "resources", "podTemplate", "to", "schedule", "keep", "keepFor", "suspend", "scratchSize", "continuous",
    "allowUnencrypted"]) && !(oldObject != null && [oldObject.?spec.?backup.orValue(null)].filter(v, v
    != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?backup.?resources.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?backup.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.backup.resources.'' + [object.?spec.?backup.?resources.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?backup.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?backup.?podTemplate.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["labels", "annotations", "affinity", "nodeSelector", "tolerations", "topologySpreadConstraints",
    "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?backup.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.backup.podTemplate.'' + [object.?spec.?backup.?podTemplate.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["labels", "annotations", "affinity", "nodeSelector", "tolerations",
    "topologySpreadConstraints", "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?backup.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?restore.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in
    ["secretName", "encryptionSecretName", "serviceAccountName", "resources", "podTemplate", "from", "before",
    "optional", "discardNewer"]) && !(oldObject != null && [oldObject.?spec.?restore.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.restore.'' + [object.?spec.?restore.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["secretName", "encryptionSecretName", "serviceAccountName",
    "resources", "podTemplate", "from", "before", "optional", "discardNewer"]) && !(oldObject != null
    && [oldObject.?spec.?restore.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: size([object.?spec.?restore.?resources.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?restore.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.restore.resources.'' + [object.?spec.?restore.?resources.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["requests", "limits"]) && !(oldObject != null && [oldObject.?spec.?restore.?resources.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?restore.?podTemplate.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["labels", "annotations", "affinity", "nodeSelector", "tolerations", "topologySpreadConstraints",
    "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?restore.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.restore.podTemplate.'' + [object.?spec.?restore.?podTemplate.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["labels", "annotations", "affinity", "nodeSelector", "tolerations",
    "topologySpreadConstraints", "priorityClassName"]) && !(oldObject != null && [oldObject.?spec.?restore.?podTemplate.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?tls.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in ["mode",
    "secretName", "secretForServices", "clientCA", "clientCAFrom", "rotateAt"]) && !(oldObject != null
    && [oldObject.?spec.?tls.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)) == 0
  messageExpression: '''unknown field spec.tls.'' + [object.?spec.?tls.orValue(null)].filter(v, v != null).map(v,
    v.filter(k, !(k in ["mode", "secretName", "secretForServices", "clientCA", "clientCAFrom", "rotateAt"])
    && !(oldObject != null && [oldObject.?spec.?tls.orValue(null)].filter(v, v != null).exists(old, k
    in old)))).filter(found, size(found) > 0)[0][0]'
- expression: size([object.?spec.?tls.?clientCAFrom.orValue(null)].filter(v, v != null).map(v, v.filter(k,
    !(k in ["secretName", "configMapName", "key"]) && !(oldObject != null && [oldObject.?spec.?tls.?clientCAFrom.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.tls.clientCAFrom.'' + [object.?spec.?tls.?clientCAFrom.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["secretName", "configMapName", "key"]) && !(oldObject != null
    && [oldObject.?spec.?tls.?clientCAFrom.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: 'size((object.?spec.?access.orValue(null) == null ? [] : object.?spec.?access.orValue(null)).filter(v,
    v != null).map(v, v.filter(k, !(k in ["serviceAccount", "tokenSHA256", "commonName", "role", "prefix"])
    && !(oldObject != null && (oldObject.?spec.?access.orValue(null) == null ? [] : oldObject.?spec.?access.orValue(null)).filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0'
  messageExpression: '''unknown field spec.access.'' + (object.?spec.?access.orValue(null) == null ? []
    : object.?spec.?access.orValue(null)).filter(v, v != null).map(v, v.filter(k, !(k in ["serviceAccount",
    "tokenSHA256", "commonName", "role", "prefix"]) && !(oldObject != null && (oldObject.?spec.?access.orValue(null)
    == null ? [] : oldObject.?spec.?access.orValue(null)).filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: size([object.?spec.?override.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k
    in ["podTemplate", "service", "podMonitor"]) && !(oldObject != null && [oldObject.?spec.?override.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.override.'' + [object.?spec.?override.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["podTemplate", "service", "podMonitor"]) && !(oldObject != null
    && [oldObject.?spec.?override.orValue(null)].filter(v, v != null).exists(old, k in old)))).filter(found,
    size(found) > 0)[0][0]'
- expression: size([object.?spec.?upgrade.orValue(null)].filter(v, v != null).map(v, v.filter(k, !(k in
    ["hold", "finalizeLevel"]) && !(oldObject != null && [oldObject.?spec.?upgrade.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)) == 0
  messageExpression: '''unknown field spec.upgrade.'' + [object.?spec.?upgrade.orValue(null)].filter(v,
    v != null).map(v, v.filter(k, !(k in ["hold", "finalizeLevel"]) && !(oldObject != null && [oldObject.?spec.?upgrade.orValue(null)].filter(v,
    v != null).exists(old, k in old)))).filter(found, size(found) > 0)[0][0]'
