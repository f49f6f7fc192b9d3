# What an API server may do to the objects of themes.yaml. The defaults are those of kube-apiserver 1.34.3.

# The values that a field which was not sent may get.
defaults: {
  allocateLoadBalancerNodePorts: [true], allocationMode: [ExactCount], apiVersion: [v1], app: [old],
  completionMode: [NonIndexed], concurrencyPolicy: [Allow], count: [1], dnsPolicy: [ClusterFirst], enableServiceLinks: [true],
  externalTrafficPolicy: [Cluster], failedJobsHistoryLimit: [1], failurePolicy: [Fail], failureThreshold: [3],
  finalizers: [[kubernetes], [kubernetes.io/pv-protection], [kubernetes.io/pvc-protection]], generation: [0],
  imagePullPolicy: [Always], internalTrafficPolicy: [Cluster], ipFamilies: [[IPv4]], ipFamilyPolicy: [SingleStack],
  kind: [PersistentVolumeClaim], manualSelector: [false], masts: [2], matchPolicy: [Equivalent], maxSurge: [25%, 0],
  maxUnavailable: [25%, 1], metrics: [[{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}]],
  parallelism: [1], partition: [0], periodSeconds: [10], persistentVolumeReclaimPolicy: [Retain], phase: [Pending],
  podManagementPolicy: [OrderedReady], podReplacementPolicy: [TerminatingOrFailed], preemptionPolicy: [PreemptLowerPriority],
  priority: [0, 10], progressDeadlineSeconds: [600], protocol: [TCP], reclaimPolicy: [Delete], reinvocationPolicy: [Never],
  replicas: [1], restartPolicy: [Always], revisionHistoryLimit: [10], schedulerName: [default-scheduler], scheme: [HTTP],
  scope: ["*"], serviceAccount: [default], serviceAccountName: [default], serviceName: [""], sessionAffinity: [None],
  strategy: [None], successThreshold: [1], suspend: [false], targetPort: [80], terminationGracePeriodSeconds: [30],
  terminationMessagePath: [/dev/termination-log], terminationMessagePolicy: [File], timeoutSeconds: [1, 10],
  type: [ClusterIP, Opaque, RollingUpdate], volumeMode: [Filesystem], whenDeleted: [Retain], whenScaled: [Retain]}

# These may get any value if they were not sent.
assigned: [uid, creationTimestamp, status, clusterIP, clusterIPs, nodePort, listKind, singular, kubernetes.io/metadata.name,
  controller-uid, job-name, batch.kubernetes.io/controller-uid, batch.kubernetes.io/job-name]

# A Service loses these when its type becomes ClusterIP.
dropped: [allocateLoadBalancerNodePorts, externalTrafficPolicy, nodePort, ingress]

# The paths that are not compared.
managed: [/apiVersion, /metadata/generation, /metadata/resourceVersion, /metadata/annotations/deprecated.daemonset.template.generation]

# Where a served object may differ from the stored one. In protobuf, an embedded object does not name its type.
envelope: [/apiVersion, /kind, /metadata/resourceVersion, /metadata/managedFields,
  /spec/volumeClaimTemplates/0/apiVersion, /spec/volumeClaimTemplates/0/kind]

# Why a valid write may be refused, besides outages and other writes of its object: the code and a part of the message.
refusals:
  - [403, because it is being terminated]
  - [403, custom resource definition is terminating]
  - [403, exceeded quota]
  - [403, status unknown for quota]
  - [403, error looking up service account]
  - [403, no PriorityClass]
  - [404, 'namespaces "']
  - [404, could not find the requested resource]
  - [404, page not found]
  - [422, no new finalizers]
  # A crashed API server leaks what it has allocated, until the next repair.
  - [500, range is full]
