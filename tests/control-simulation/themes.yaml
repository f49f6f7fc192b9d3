# What users do. A seed plays one or two themes, each in a namespace of its name, which is deleted now and then.
#
# resources  the requests and watches that faults strike: the controllers', unless a role is named
# fixtures   objects that are created whenever they are missing
# permanent  the namespace is never deleted
# policy     the propagation policy of all deletions; without it, each draws one
# runner     an object that is replaced ten times a second before the faults begin. None may be refused
# actions    drawn with equal weight:
#   manage   creates the object under one of its `names`, with an owner of each kind in `owners`. If it
#            exists, it gets one of the merge patches in `edits`, or is deleted and perhaps created again
#   edit     patches any object of a kind
#   delete   deletes any object of one of these kinds
#   evict    evicts so many pods at once
#
# $NS is the namespace, $I the number of the name, and $R is drawn from 0, 1 and 2. $WEBHOOK is the
# clientConfig of a webhook that works. An edit is sent as a patch, an update or an apply.

- name: deployments
  resources: [pods, pods, node/pods, replicasets, replicasets, deployments, replicationcontrollers, horizontalpodautoscalers]
  actions:
    - &deployment
      manage:
        apiVersion: apps/v1
        kind: Deployment
        metadata: &app {namespace: $NS, name: app}
        spec: &workload
          replicas: 2
          selector: &selector {matchLabels: {app: app}}
          template: &template
            metadata: {labels: {app: app}}
            spec: &pod
              automountServiceAccountToken: false
              tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 5}]
              containers: [{name: main, image: v0}]
      edits:
        - &scale {spec: {replicas: $R}}
        - &image {spec: {template: {spec: {containers: [{name: main, image: v$R}]}}}}
        - {spec: {revisionHistoryLimit: 0, strategy: {type: Recreate, rollingUpdate: null}}}
    - *deployment
    - manage:
        apiVersion: v1
        kind: ReplicationController
        metadata: {namespace: $NS, name: old}
        spec: {template: {metadata: {labels: {app: old}}, spec: *pod}}
      edits: [*scale]
    - manage:
        apiVersion: autoscaling/v2
        kind: HorizontalPodAutoscaler
        metadata: *app
        spec: {minReplicas: 2, maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: app}}
    # So many that no later edit makes up for a missed change.
    - manage:
        apiVersion: apps/v1
        kind: Deployment
        metadata: {namespace: $NS, name: idle-$I}
        spec: {replicas: 0, selector: {matchLabels: {app: idle-$I}}, template: {metadata: {labels: {app: idle-$I}}, spec: *pod}}
      names: 100
    - delete: [Pod, ReplicaSet]
    - delete: [ReplicaSet]

- name: jobs
  resources: [pods, pods, pods, node/pods, jobs, cronjobs]
  fixtures:
    - apiVersion: batch/v1
      kind: CronJob
      metadata: *app
      spec:
        schedule: "* * * * *"
        successfulJobsHistoryLimit: 0
        jobTemplate:
          spec: &job
            completions: 1
            backoffLimit: 1
            template: {spec: {<<: *pod, restartPolicy: Never, containers: [{name: main, image: v0, command: ["true"]}]}}
  actions:
    - manage: {apiVersion: batch/v1, kind: Job, metadata: {namespace: $NS, name: once-$I}, spec: *job}
      names: 4
    - manage:
        apiVersion: batch/v1
        kind: Job
        metadata: {namespace: $NS, name: indexed}
        spec: {<<: *job, completions: 3, parallelism: 2, completionMode: Indexed, ttlSecondsAfterFinished: 10}
      edits: [{spec: {suspend: true}}, {spec: {suspend: false}}]
    - manage:
        apiVersion: batch/v1
        kind: Job
        metadata: {namespace: $NS, name: failing}
        spec:
          <<: *job
          template: {spec: {<<: *pod, restartPolicy: Never, containers: [{name: main, image: v0, command: ["false"]}]}}
      edits: [{spec: {activeDeadlineSeconds: 20}}]
    - delete: [Pod, Pod, CronJob]

- name: sets
  resources: [pods, pods, node/pods, statefulsets, daemonsets, controllerrevisions, persistentvolumeclaims]
  actions:
    - manage: {apiVersion: apps/v1, kind: StatefulSet, metadata: *app, spec: *workload}
      edits: [*scale, *image]
    - manage:
        apiVersion: apps/v1
        kind: StatefulSet
        metadata: {namespace: $NS, name: db}
        spec:
          podManagementPolicy: Parallel
          selector: {matchLabels: {app: db}}
          template: {metadata: {labels: {app: db}}, spec: *pod}
          persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
          volumeClaimTemplates:
            - metadata: {name: data}
              spec: &claim {storageClassName: $NS, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
      edits: [*scale]
    - manage:
        apiVersion: apps/v1
        kind: DaemonSet
        metadata: {namespace: $NS, name: daemon}
        spec: {selector: {matchLabels: {app: daemon}}, template: {metadata: {labels: {app: daemon}}, spec: *pod}}
      edits: [*image]
    - delete: [Pod, Pod, Pod, ControllerRevision]

- name: services
  resources: [services, services, services, services, services, endpointslices, endpointslices, endpoints, pods]
  fixtures:
    - &replicaset {apiVersion: apps/v1, kind: ReplicaSet, metadata: *app, spec: *workload}
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: l2advertisements.metallb.io}
      spec: &definition
        group: metallb.io
        names: {kind: L2Advertisement, plural: l2advertisements}
        scope: Namespaced
        versions:
          - name: v1beta1
            served: true
            storage: true
            schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: ipaddresspools.metallb.io}
      spec: {<<: *definition, names: {kind: IPAddressPool, plural: ipaddresspools}}
    - apiVersion: metallb.io/v1beta1
      kind: IPAddressPool
      metadata: {namespace: default, name: pool}
      spec: {addresses: [192.0.2.1-192.0.2.9]}
  actions:
    - &service
      manage:
        apiVersion: v1
        kind: Service
        metadata: &numbered {namespace: $NS, name: it-$I}
        spec: {type: LoadBalancer, selector: {app: app}, ports: [{port: 80}]}
      names: 8
      edits:
        - {spec: {type: ClusterIP}}
        - {spec: {type: LoadBalancer}}
        - {spec: {selector: {app: other}}}
        - {spec: {selector: null}}
        - &hold {metadata: {finalizers: [example.com/hold]}}
    - *service
    - *service
    - *service
    # Mirrored once its Service has no selector.
    - {edit: Endpoints, edits: [{metadata: {labels: {tier: v$R}}}]}
    - delete: [Pod, EndpointSlice, Endpoints]

- name: volumes
  resources: [persistentvolumes, persistentvolumeclaims, pods, scheduler/persistentvolumes, scheduler/pods]
  fixtures:
    - apiVersion: storage.k8s.io/v1
      kind: StorageClass
      metadata: {name: class-0}
      provisioner: kubernetes.io/no-provisioner
      volumeBindingMode: WaitForFirstConsumer
  actions:
    - manage:
        apiVersion: v1
        kind: PersistentVolume
        metadata: {name: disk-$I}
        spec: &volume
          storageClassName: class-$R
          accessModes: [ReadWriteOnce]
          capacity: {storage: 1Gi}
          csi: {driver: example.com, volumeHandle: disk-$I}
      names: 12
    - manage: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: *numbered, spec: {<<: *claim, storageClassName: class-$R}}
      names: 3
    - manage:
        apiVersion: v1
        kind: Pod
        metadata: *numbered
        spec: {<<: *pod, volumes: [{name: data, persistentVolumeClaim: {claimName: it-$R}}]}
      names: 3
    - manage:
        apiVersion: v1
        kind: Pod
        metadata: {namespace: $NS, name: ephemeral}
        spec:
          <<: *pod
          volumes: [{name: data, ephemeral: {volumeClaimTemplate: {spec: {<<: *claim, storageClassName: class-$R}}}}]

- name: attachments
  resources: [volumeattachments, volumeattachments, nodes, pods]
  fixtures:
    - apiVersion: v1
      kind: PersistentVolume
      metadata: {name: shared}
      spec: {<<: *volume, storageClassName: $NS, csi: {driver: example.com, volumeHandle: shared}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: *app, spec: *claim}
    # A mount that lasts.
    - apiVersion: v1
      kind: PersistentVolume
      metadata: {name: steady}
      spec: {<<: *volume, storageClassName: $NS, csi: {driver: example.com, volumeHandle: steady}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: &steady {namespace: $NS, name: steady}, spec: *claim}
    - apiVersion: v1
      kind: Pod
      metadata: *steady
      spec: {<<: *pod, nodeName: node$R-0, volumes: [{name: data, persistentVolumeClaim: {claimName: steady}}]}
  actions:
    - &mount
      manage:
        apiVersion: v1
        kind: Pod
        metadata: *numbered
        spec: {<<: *pod, nodeName: node$R-0, volumes: [{name: data, persistentVolumeClaim: {claimName: app}}]}
      names: 3
    - *mount
    - *mount
    - *mount
    - *mount
    - delete: [Node]

- name: owners
  resources: [secrets, secrets, podtemplates, configmaps, boats, customresourcedefinitions]
  fixtures:
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: boats.owners.example.com}
      spec: {<<: *definition, group: owners.example.com, names: {kind: Boat, plural: boats}}
  actions:
    - &map {manage: {apiVersion: v1, kind: ConfigMap, metadata: *numbered}, names: 2}
    - {manage: {apiVersion: owners.example.com/v1beta1, kind: Boat, metadata: *numbered}, names: 3}
    - {manage: {apiVersion: v1, kind: Secret, metadata: *numbered}, names: 20, owners: [ConfigMap, Boat], edits: [*hold]}
    - {manage: {apiVersion: v1, kind: Secret, metadata: *numbered}, names: 20, owners: [ConfigMap]}
    - {manage: {apiVersion: v1, kind: PodTemplate, metadata: *numbered, template: *template}, names: 9, owners: [Secret]}
    - delete: [ConfigMap, Boat, CustomResourceDefinition]

# What is left of an operator: its webhooks refuse connections, and nobody removes its finalizers.
- name: operators
  resources: [secrets, ships, customresourcedefinitions]
  permanent: true
  fixtures:
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: ships.operators.example.com}
      spec: {<<: *definition, group: operators.example.com, names: {kind: Ship, plural: ships}}
    - apiVersion: admissionregistration.k8s.io/v1
      kind: ValidatingWebhookConfiguration
      metadata: {name: $NS}
      webhooks:
        - name: dead.example.com
          clientConfig: &dead {url: "https://10.0.255.0:1/"}
          rules: [{operations: [DELETE], apiGroups: ["*"], apiVersions: ["*"], resources: [ships]}]
          admissionReviewVersions: [v1]
          sideEffects: None
    # Its object cannot be read in the preferred version.
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: wrecks.example.org}
      spec: &converted
        group: example.org
        names: {kind: Wreck, plural: wrecks}
        scope: Namespaced
        versions:
          - &version
            name: v1
            served: true
            storage: true
            schema:
              openAPIV3Schema:
                type: object
                properties:
                  spec: {type: object, x-kubernetes-preserve-unknown-fields: true, properties: {masts: {type: integer, default: 2}}}
          - {<<: *version, name: v2, storage: false}
        conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: *dead}}
    - {apiVersion: example.org/v1, kind: Wreck, metadata: *app}
  actions:
    - &ship
      manage: {apiVersion: operators.example.com/v1beta1, kind: Ship, metadata: {<<: *numbered, finalizers: [example.com/hold]}}
      names: 9
    - *ship
    - *map
    - {manage: {apiVersion: v1, kind: Secret, metadata: *numbered}, names: 20, owners: [Ship]}
    - {manage: {apiVersion: v1, kind: Secret, metadata: *numbered}, names: 20, owners: [ConfigMap]}
    - delete: [CustomResourceDefinition]
    - {edit: CustomResourceDefinition, edits: [{metadata: {finalizers: null}}, {metadata: {labels: {app: v$R}}}]}

# The owners and users want several times what the quota allows. The runner's objects of one second do not fit.
- name: quotas
  resources: [pods, pods, secrets, services, resourcequotas, resourcequotas]
  fixtures:
    - &quota {apiVersion: v1, kind: ResourceQuota, metadata: *app, spec: {hard: {pods: "3", services: "1", count/secrets: "2", configmaps: "7"}}}
  runner: {apiVersion: v1, kind: ConfigMap, metadata: *numbered}
  actions:
    - {manage: *quota, edits: [{spec: {hard: {pods: "4"}}}]}
    - {manage: *replicaset, edits: [*scale]}
    - manage:
        apiVersion: apps/v1
        kind: StatefulSet
        metadata: {namespace: $NS, name: db}
        spec: {replicas: 2, podManagementPolicy: Parallel, selector: {matchLabels: {app: db}}, template: {metadata: {labels: {app: db}}, spec: *pod}}
      edits: [*scale]
    - {manage: {apiVersion: batch/v1, kind: Job, metadata: *numbered, spec: *job}, names: 3}
    - &limited-pod {manage: {apiVersion: v1, kind: Pod, metadata: *numbered, spec: *pod}, names: 5}
    - *limited-pod
    - &limited-secret {manage: {apiVersion: v1, kind: Secret, metadata: *numbered}, names: 5}
    - *limited-secret
    - {manage: {apiVersion: v1, kind: Service, metadata: *numbered, spec: {ports: [{port: 80}]}}, names: 3}
    - delete: [Pod]
    - delete: [Pod, Secret, Service]

# Values that are easily lost: zeros, large numbers, bytes, unions and escapes.
- name: content
  resources: [configmaps, replicasets, deployments, yachts]
  fixtures:
    - apiVersion: apiextensions.k8s.io/v1
      kind: CustomResourceDefinition
      metadata: {name: yachts.example.org}
      spec:
        <<: *converted
        names: {kind: Yacht, plural: yachts}
        conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: $WEBHOOK}}
  actions:
    - manage:
        apiVersion: example.org/v2
        kind: Yacht
        metadata: *app
        spec: {large: 9007199254740993, small: -0.125, no_crew: false, "a/b.c": [0, "", {deep: [[1], "2"]}]}
      edits: [{spec: {masts: $R}}, {spec: {masts: null, large: null}}, {spec: {small: 1.5e-7}}]
    - manage: {apiVersion: v1, kind: ConfigMap, metadata: *app, immutable: false, data: {empty: "", text: "\t\0&ü"}, binaryData: {bytes: AP/+}}
      edits: [{data: {key$R: "null"}}, {data: {text: null}, binaryData: {bytes: /w==}}]
    - manage:
        apiVersion: apps/v1
        kind: Deployment
        metadata: *app
        spec:
          replicas: 0
          revisionHistoryLimit: 0
          minReadySeconds: 1
          selector: *selector
          strategy: {rollingUpdate: {maxSurge: 50%, maxUnavailable: 0}}
          template:
            metadata: {labels: {app: app}}
            spec: &detailed
              <<: *pod
              enableServiceLinks: false
              terminationGracePeriodSeconds: 0
              securityContext: {runAsUser: 0, runAsNonRoot: false, supplementalGroups: [0, 2147483647]}
              affinity:
                nodeAffinity:
                  preferredDuringSchedulingIgnoredDuringExecution:
                    - {weight: 1, preference: {matchExpressions: [{key: zone, operator: NotIn, values: [b, a]}]}}
              volumes: [{name: scratch, emptyDir: {sizeLimit: 1536Mi}}, {name: map, configMap: {name: app, optional: true, defaultMode: 0}}]
              containers:
                - name: main
                  image: v0
                  args: ["", " "]
                  env: [{name: B, value: "1"}, {name: A, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}]
                  ports: [{name: web, containerPort: 65535}]
                  resources: {requests: {cpu: 1m, memory: 1M}, limits: {memory: 1Gi}}
                  livenessProbe: {httpGet: {path: /, port: web}}
                  securityContext: {privileged: false, capabilities: {drop: [ALL]}}
      edits: [*scale, {spec: {template: {metadata: {annotations: {restart: at-$R}}}}}, {spec: {minReadySeconds: null}}]
    - manage: {apiVersion: v1, kind: Pod, metadata: {namespace: $NS, name: bare}, spec: *detailed}
      edits: [{metadata: {labels: {tier: v$R}}}]

- name: tenants
  resources: [namespaces, serviceaccounts, configmaps, secrets, clusterroles]
  actions:
    - *map
    - *map
    - manage:
        apiVersion: v1
        kind: Secret
        metadata: {namespace: $NS, name: token, annotations: {kubernetes.io/service-account.name: default}}
        type: kubernetes.io/service-account-token
    - manage:
        apiVersion: rbac.authorization.k8s.io/v1
        kind: ClusterRole
        metadata: {name: whole}
        aggregationRule: {clusterRoleSelectors: [*selector]}
    - manage:
        apiVersion: rbac.authorization.k8s.io/v1
        kind: ClusterRole
        metadata: {name: part, labels: {app: app}}
        rules: [{apiGroups: [example.com], resources: [kind$R], verbs: [get]}]
    - delete: [Namespace, Namespace, ServiceAccount, ConfigMap]

- name: budgets
  resources: [pods, node/pods, poddisruptionbudgets, leases, leases]
  fixtures:
    - {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: *app, spec: {minAvailable: 2, selector: *selector}}
    - {<<: *replicaset, spec: {<<: *workload, replicas: 3}}
  actions: [evict: 1, evict: 2]

- name: scheduling
  resources: [scheduler/pods, scheduler/pods, scheduler/nodes, node/pods]
  fixtures:
    - {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 10}
  actions:
    - &large
      manage:
        apiVersion: v1
        kind: Pod
        metadata: *numbered
        spec: &heavy {<<: *pod, containers: [{name: main, image: v0, resources: {requests: {cpu: "20"}}}]}
      names: 9
    - *large
    - manage: {apiVersion: v1, kind: Pod, metadata: *app, spec: {<<: *heavy, priorityClassName: high}}

- name: devices
  resources: [scheduler/resourceclaims, scheduler/resourceclaims, scheduler/pods, resourceclaims, pods]
  fixtures:
    - {apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu}, spec: {}}
    - apiVersion: resource.k8s.io/v1
      kind: ResourceSlice
      metadata: {name: gpus}
      spec: {driver: example.com, allNodes: true, pool: {name: all, resourceSliceCount: 1}, devices: [name: a, name: b, name: c, name: d]}
    - apiVersion: resource.k8s.io/v1
      kind: ResourceClaimTemplate
      metadata: *app
      spec: {spec: &gpu {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}}
  actions:
    - manage: {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: *app, spec: *gpu}
    - manage:
        apiVersion: v1
        kind: Pod
        metadata: {namespace: $NS, name: sharing-$I}
        spec: {<<: *pod, resourceClaims: [{name: gpu, resourceClaimName: app}]}
      names: 2
    - &claimant
      manage:
        apiVersion: v1
        kind: Pod
        metadata: *numbered
        spec: {<<: *pod, resourceClaims: [{name: gpu, resourceClaimTemplateName: app}]}
      names: 8
    - *claimant
    - *claimant

- name: nodes
  resources: [nodes, nodes, leases, leases, leases, pods, node/nodes, node/leases, scheduler/nodes]
  fixtures: [*replicaset]
  actions:
    - edit: Node
      edits:
        - {spec: {unschedulable: true}}
        - {spec: {unschedulable: true, taints: [{key: example.com/drain, effect: NoExecute}]}}
        - &uncordon {spec: {unschedulable: null, taints: null}}
        - *uncordon
    - delete: [Node, Pod, Pod, Pod]

# The last theme is not drawn. In half of the seeds, its user goes on until the others' goals are reached.
- name: neighbours
  resources: []
  permanent: true
  policy: Orphan
  actions: [{manage: *replicaset, edits: [*scale]}, {edit: ConfigMap, edits: [{metadata: {labels: {tier: v$R}}}]}]
