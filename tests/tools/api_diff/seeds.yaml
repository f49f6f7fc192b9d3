# Valid objects for the suite `mutate`. `focus` is a pattern for the paths to change; `status` is written to /status.
{apiVersion: v1, kind: ConfigMap, focus: ".", metadata: {name: cm, labels: {a: b}, annotations: {a: b}, finalizers: [example.com/f], ownerReferences: [{apiVersion: v1, kind: Pod, name: p, uid: u, controller: true}]}, data: {a: b}, binaryData: {c: eA==}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: cm-fixed}, immutable: true, data: {a: b}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-container}
focus: spec.containers|metadata.name
spec:
  volumes: [{name: v, emptyDir: {}}, {name: b, persistentVolumeClaim: {claimName: c}}]
  resourceClaims: [{name: rc, resourceClaimName: x}]
  containers:
  - name: c
    image: i:1
    command: [a]
    workingDir: /w
    ports: [{name: http, containerPort: 80, hostPort: 8080, hostIP: 1.2.3.4, protocol: TCP}]
    env:
    - {name: A, value: b}
    - {name: B, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
    - {name: C, valueFrom: {resourceFieldRef: {resource: limits.cpu, containerName: c, divisor: 1m}}}
    - {name: D, valueFrom: {configMapKeyRef: {name: a, key: k}}}
    - {name: E, valueFrom: {secretKeyRef: {name: a, key: k}}}
    envFrom: [{prefix: P, configMapRef: {name: a}}, {secretRef: {name: a}}]
    resources: {limits: {cpu: "1", memory: 1Gi}, requests: {cpu: 500m, memory: 1Mi}, claims: [{name: rc, request: r}]}
    resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
    volumeMounts: [{name: v, mountPath: /v, subPath: s, readOnly: true}]
    volumeDevices: [{name: b, devicePath: /dev/b}]
    livenessProbe: {httpGet: {path: /, port: 80, host: h, httpHeaders: [{name: A, value: b}]}, periodSeconds: 5}
    readinessProbe: {tcpSocket: {port: http}}
    startupProbe: {grpc: {port: 90, service: s}}
    lifecycle: {postStart: {exec: {command: [a]}}, preStop: {sleep: {seconds: 5}}}
    securityContext: {runAsUser: 1, allowPrivilegeEscalation: false, capabilities: {add: [NET_ADMIN], drop: [ALL]}, seccompProfile: {type: Localhost, localhostProfile: p}, appArmorProfile: {type: Localhost, localhostProfile: p}, seLinuxOptions: {level: s0}, windowsOptions: {runAsUserName: u, gmsaCredentialSpecName: g}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-spec, labels: {app: a, k: v}}
focus: spec.(?!containers.0.)
spec:
  containers: [{name: c, image: i, resources: {requests: {cpu: 100m}}}]
  initContainers: [{name: i, image: i}, {name: s, image: i, restartPolicy: Always, startupProbe: {exec: {command: [a]}}}]
  activeDeadlineSeconds: 100
  nodeSelector: {a: b}
  hostname: h
  subdomain: s
  resources: {limits: {cpu: "2", memory: 1Gi}, requests: {cpu: "1"}}
  imagePullSecrets: [{name: s}]
  hostAliases: [{ip: 1.2.3.4, hostnames: [a]}]
  dnsConfig: {nameservers: [1.2.3.4], searches: [a.b], options: [{name: ndots, value: "1"}]}
  readinessGates: [{conditionType: example.com/r}]
  resourceClaims: [{name: rc, resourceClaimTemplateName: x}]
  tolerations: [{key: k, operator: Equal, value: v, effect: NoExecute, tolerationSeconds: 5}]
  securityContext: {runAsUser: 1, fsGroup: 1, supplementalGroups: [1], sysctls: [{name: kernel.shm_rmid_forced, value: "1"}], seccompProfile: {type: RuntimeDefault}}
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: z, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: a}}}]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [b]}], matchFields: [{key: metadata.name, operator: In, values: [n1]}]}]}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: a, operator: Gt, values: ["1"]}]}}]
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: z, namespaces: [a], labelSelector: {matchExpressions: [{key: a, operator: In, values: [b]}]}, namespaceSelector: {}}]
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: z, labelSelector: {}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: pod-volumes}
focus: spec.volumes
spec:
  automountServiceAccountToken: false
  containers: [{name: c, image: i}]
  volumes:
  - {name: a, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - {name: b, hostPath: {path: /a, type: Directory}}
  - {name: c, secret: {secretName: s, items: [{key: k, path: p, mode: 256}]}}
  - {name: d, configMap: {name: s, items: [{key: k, path: p}]}}
  - {name: e, downwardAPI: {items: [{path: p, fieldRef: {fieldPath: metadata.labels}}, {path: q, resourceFieldRef: {containerName: c, resource: limits.cpu}}]}}
  - {name: f, projected: {sources: [{secret: {name: s, items: [{key: k, path: other}]}}, {configMap: {name: s, items: [{key: k, path: q}]}}, {serviceAccountToken: {path: t, audience: a, expirationSeconds: 3600}}, {downwardAPI: {items: [{path: p, fieldRef: {fieldPath: metadata.name}}]}}]}}
  - {name: g, nfs: {server: s, path: /p}}
  - {name: h, csi: {driver: d.example.com, nodePublishSecretRef: {name: s}}}
  - {name: i, ephemeral: {volumeClaimTemplate: {metadata: {labels: {a: b}}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}}
  - {name: j, persistentVolumeClaim: {claimName: c}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-old-volumes}
focus: spec.volumes.\d+.\w+\.
spec:
  automountServiceAccountToken: false
  containers: [{name: c, image: i}]
  volumes:
  - {name: a, iscsi: {targetPortal: p, iqn: "iqn.2001-04.com.example:s", lun: 1}}
  - {name: b, fc: {targetWWNs: [w], lun: 1}}
  - {name: d, flexVolume: {driver: d, options: {a: b}}}
---
{apiVersion: v1, kind: Pod, focus: "spec.(host|os|dnsP|share|containers.0.(ports|securityContext)|securityContext)", metadata: {name: pod-host}, spec: {hostNetwork: true, hostPID: true, os: {name: linux}, securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}, containers: [{name: c, image: i, ports: [{containerPort: 80}], securityContext: {privileged: true}}]}}
---
{apiVersion: v1, kind: Pod, focus: "spec.(host|share|containers.0.securityContext|securityContext)", metadata: {name: pod-windows}, spec: {os: {name: windows}, securityContext: {}, containers: [{name: c, image: i, securityContext: {windowsOptions: {}}}]}}
---
{apiVersion: v1, kind: Pod, focus: "spec.containers.0.resources|metadata.annotations", metadata: {name: pod-extended, annotations: {controller.kubernetes.io/pod-deletion-cost: "5"}}, spec: {containers: [{name: c, image: i, resources: {limits: {example.com/gpu: "1", hugepages-2Mi: 2Mi, memory: 1Gi}, requests: {example.com/gpu: "1", hugepages-2Mi: 2Mi}}}]}}
---
{apiVersion: v1, kind: Pod, focus: "metadata.annotations", metadata: {name: pod-annotations, annotations: {seccomp.security.alpha.kubernetes.io/pod: runtime/default, container.apparmor.security.beta.kubernetes.io/c: runtime/default}}, spec: {containers: [{name: c, image: i}]}}
---
{apiVersion: v1, kind: Pod, focus: "spec.(schedulingG|nodeS|nodeN|affinity)", metadata: {name: pod-gated}, spec: {schedulingGates: [{name: g}], nodeSelector: {a: b}, containers: [{name: c, image: i}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-bound}
focus: spec.\w+$
spec: {nodeName: n1, containers: [{name: c, image: i}], initContainers: [{name: i, image: i}]}
status: {phase: Running, podIP: 1.2.3.4, podIPs: [{ip: 1.2.3.4}], hostIP: 1.2.3.5, hostIPs: [{ip: 1.2.3.5}], qosClass: BestEffort, conditions: [{type: Ready, status: "True"}], containerStatuses: [{name: c, image: i, imageID: i, ready: true, restartCount: 1, state: {running: {}}, user: {linux: {uid: 1, gid: 1}}}], initContainerStatuses: [{name: i, image: i, imageID: i, ready: true, restartCount: 0, state: {terminated: {exitCode: 0}}}]}
---
{apiVersion: v1, kind: PodTemplate, focus: "template.(metadata|spec.\\w+$|spec.containers.0.\\w+$)", metadata: {name: podtemplate}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}
---
{apiVersion: v1, kind: ReplicationController, metadata: {name: rc}, spec: {replicas: 1, selector: {a: b}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}, status: {replicas: 2, readyReplicas: 1, availableReplicas: 1}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: deploy}, spec: {replicas: 1, minReadySeconds: 1, selector: {matchLabels: {a: b}, matchExpressions: [{key: a, operator: In, values: [b]}]}, strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}, status: {replicas: 2, readyReplicas: 1, availableReplicas: 1, conditions: [{type: Available, status: "True"}]}}
---
{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: rs}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}, status: {replicas: 2, readyReplicas: 1}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: ds}, spec: {selector: {matchLabels: {a: b}}, updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}, status: {currentNumberScheduled: 1, numberMisscheduled: 0, desiredNumberScheduled: 1, numberReady: 1}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: sts}, spec: {serviceName: s, ordinals: {start: 1}, persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}, selector: {matchLabels: {a: b}}, updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}, volumeClaimTemplates: [{metadata: {name: v}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}], template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i, volumeMounts: [{name: v, mountPath: /v}]}]}}}, status: {replicas: 2, readyReplicas: 1}}
---
{apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: revision}, revision: 1, data: {a: b}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: job}, spec: {completions: 2, template: {spec: {restartPolicy: OnFailure, containers: [{name: c, image: i}]}}}, status: {active: 1, ready: 1, startTime: "2020-01-01T00:00:00Z", uncountedTerminatedPods: {succeeded: [u]}, conditions: [{type: Suspended, status: "False"}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: job-indexed}
spec: {completionMode: Indexed, completions: 5, parallelism: 5, suspend: true, backoffLimitPerIndex: 1, maxFailedIndexes: 2, managedBy: example.com/m, successPolicy: {rules: [{succeededIndexes: "0-2", succeededCount: 1}]}, podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {containerName: c, operator: In, values: [1, 2]}}, {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}]}, template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
status: {succeeded: 5, completedIndexes: "0-4", failedIndexes: "", startTime: "2020-01-01T00:00:00Z", completionTime: "2020-01-02T00:00:00Z", conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True"}]}
---
{apiVersion: batch/v1, kind: CronJob, metadata: {name: cron}, spec: {schedule: "* * * * *", timeZone: UTC, jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}}, status: {active: [{name: j}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: svc}, spec: {selector: {a: b}, externalIPs: [1.2.3.4], sessionAffinity: ClientIP, sessionAffinityConfig: {clientIP: {timeoutSeconds: 5}}, ports: [{name: a, port: 80, targetPort: 80, appProtocol: http}, {name: b, port: 81}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: svc-lb}, spec: {type: LoadBalancer, externalTrafficPolicy: Local, loadBalancerClass: example.com/c, loadBalancerSourceRanges: [1.2.3.0/24], ports: [{port: 80, nodePort: 30080}]}, status: {loadBalancer: {ingress: [{ip: 1.2.3.4, ipMode: VIP, hostname: h, ports: [{port: 80, protocol: TCP}]}]}, conditions: [{type: A, status: "True", reason: R, message: m, lastTransitionTime: "2020-01-01T00:00:00Z"}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: svc-headless}, spec: {clusterIP: None, clusterIPs: [None], ipFamilies: [IPv4]}}
---
{apiVersion: v1, kind: Service, metadata: {name: svc-name}, spec: {type: ExternalName, externalName: a.example.com}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: endpoints}, subsets: [{addresses: [{ip: 1.2.3.4, hostname: h, nodeName: n1, targetRef: {kind: Pod, name: p}}], ports: [{name: a, port: 80, appProtocol: http}]}]}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: slice}, addressType: IPv4, endpoints: [{addresses: [1.2.3.4], hostname: h, nodeName: n1, zone: z, conditions: {ready: true}, hints: {forZones: [{name: z}], forNodes: [{name: n1}]}}], ports: [{name: a, port: 80, appProtocol: http}]}
---
{apiVersion: v1, kind: Secret, metadata: {name: secret}, data: {a: eA==}, stringData: {b: c}}
---
{apiVersion: v1, kind: Secret, metadata: {name: secret-tls}, type: kubernetes.io/tls, data: {tls.crt: eA==, tls.key: eA==}}
---
{apiVersion: v1, kind: Secret, metadata: {name: secret-docker}, type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: "{}"}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: account}, secrets: [{name: s}], imagePullSecrets: [{name: s}]}
---
{apiVersion: v1, kind: Namespace, focus: "spec|metadata.(name|labels)", metadata: {name: namespace, labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}, spec: {finalizers: [kubernetes]}, status: {phase: Active}}
---
{apiVersion: v1, kind: Node, metadata: {name: node}, spec: {podCIDR: 10.1.0.0/24, podCIDRs: [10.1.0.0/24], providerID: p, taints: [{key: k, value: v, effect: NoSchedule}]}, status: {capacity: {cpu: "1", example.com/x: "1"}, addresses: [{type: InternalIP, address: 10.77.0.1}], conditions: [{type: Ready, status: "True"}], daemonEndpoints: {kubeletEndpoint: {Port: 1}}}}
---
{apiVersion: v1, kind: Event, metadata: {name: event}, involvedObject: {kind: Pod, namespace: mutate, name: p}, reason: r, message: m, type: Normal, count: 1, source: {component: c}}
---
{apiVersion: events.k8s.io/v1, kind: Event, metadata: {name: event-new}, regarding: {kind: Pod, namespace: mutate, name: p}, reason: r, note: m, type: Normal, action: a, reportingController: c, reportingInstance: i, eventTime: "2020-01-01T00:00:00.000000Z", series: {count: 2, lastObservedTime: "2020-01-01T00:00:00.000000Z"}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: pvc}, spec: {accessModes: [ReadWriteOnce], storageClassName: s, volumeName: v, selector: {matchLabels: {a: b}}, resources: {requests: {storage: 1Gi}}, dataSource: {kind: PersistentVolumeClaim, name: p}}, status: {phase: Bound, capacity: {storage: 1Gi}, allocatedResources: {storage: 1Gi}, allocatedResourceStatuses: {storage: NodeResizePending}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, focus: spec.dataS, metadata: {name: pvc-ref}, spec: {accessModes: [ReadWriteOnce], storageClassName: s, resources: {requests: {storage: 1Gi}}, dataSourceRef: {apiGroup: example.com, kind: K, name: p}}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: pv}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, storageClassName: s, claimRef: {name: c, namespace: a}, csi: {driver: d.example.com, volumeHandle: h, nodeStageSecretRef: {name: s, namespace: a}}}, status: {phase: Bound}}
---
{apiVersion: v1, kind: PersistentVolume, focus: "spec.(local|nodeAff|persistentV|volumeM)", metadata: {name: pv-local}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, local: {path: /a}, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [b]}]}]}}}}
---
{apiVersion: v1, kind: PersistentVolume, focus: "spec.(hostPath|mountO)", metadata: {name: pv-host}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, persistentVolumeReclaimPolicy: Recycle, hostPath: {path: /a}}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: class}, provisioner: example.com/p, parameters: {a: b}, allowedTopologies: [{matchLabelExpressions: [{key: z, values: [a]}]}]}
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: driver}, spec: {volumeLifecycleModes: [Persistent], fsGroupPolicy: File, tokenRequests: [{audience: a, expirationSeconds: 3600}]}}
---
{apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: csinode}, spec: {drivers: [{name: d, nodeID: i, topologyKeys: [z], allocatable: {count: 1}}]}}
---
{apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: capacity}, storageClassName: s, capacity: 1Gi, nodeTopology: {matchLabels: {a: b}}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: attachment}, spec: {attacher: a, nodeName: n1, source: {persistentVolumeName: p}}, status: {attached: true, attachError: {message: m}}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: attributes}, driverName: d, parameters: {a: b}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: netpol}, spec: {podSelector: {matchLabels: {a: b}}, policyTypes: [Ingress, Egress], ingress: [{from: [{ipBlock: {cidr: 1.0.0.0/8, except: [1.2.0.0/16]}}, {namespaceSelector: {}}], ports: [{port: 80, endPort: 90}]}], egress: [{to: [{podSelector: {}}], ports: [{port: http}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: ingress}, spec: {ingressClassName: c, defaultBackend: {resource: {apiGroup: a.b, kind: K, name: r}}, tls: [{hosts: [a.b], secretName: s}], rules: [{host: a.b, http: {paths: [{path: /a, pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}}]}, status: {loadBalancer: {ingress: [{ip: 1.2.3.4, hostname: h}]}}}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: ingressclass}, spec: {controller: example.com/c, parameters: {apiGroup: a.b, kind: K, name: p, scope: Namespace, namespace: a}}}
---
{apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 10.200.0.5}, spec: {parentRef: {group: a.b, resource: r, name: p, namespace: a}}}
---
{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: cidr}, spec: {cidrs: [10.201.0.0/24]}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: pdb}, spec: {minAvailable: 1, selector: {matchLabels: {a: b}}}, status: {disruptionsAllowed: 1, currentHealthy: 1, desiredHealthy: 1, expectedPods: 1}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: hpa}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}
  maxReplicas: 5
  behavior: {scaleUp: {stabilizationWindowSeconds: 5, policies: [{type: Pods, value: 1, periodSeconds: 5}]}}
  metrics:
  - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
  - {type: Pods, pods: {metric: {name: m}, target: {type: AverageValue, averageValue: "1"}}}
  - {type: Object, object: {describedObject: {kind: Service, name: s}, metric: {name: m}, target: {type: Value, value: "1"}}}
  - {type: External, external: {metric: {name: m, selector: {matchLabels: {a: b}}}, target: {type: Value, value: "1"}}}
  - {type: ContainerResource, containerResource: {name: cpu, container: c, target: {type: Utilization, averageUtilization: 50}}}
status: {desiredReplicas: 1, currentReplicas: 1}
---
{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: hpa-old}, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}, maxReplicas: 5, targetCPUUtilizationPercentage: 50}, status: {desiredReplicas: 1, currentReplicas: 1}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: role}, rules: [{apiGroups: [""], resources: [pods], verbs: [get], resourceNames: [a]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: clusterrole}, rules: [{nonResourceURLs: [/a], verbs: [get]}], aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: rolebinding}, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: r}, subjects: [{kind: ServiceAccount, name: s}, {kind: User, name: u}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: clusterrolebinding}, roleRef: {kind: ClusterRole, name: r}, subjects: [{kind: ServiceAccount, name: s, namespace: a}, {kind: Group, name: u}]}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: lease}, spec: {holderIdentity: h, leaseDurationSeconds: 5, renewTime: "2020-01-01T00:00:00.000000Z"}}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: priority}, value: 5}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: runtime}, handler: h, overhead: {podFixed: {cpu: "1"}}, scheduling: {nodeSelector: {a: b}, tolerations: [{key: k, operator: Exists}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: validating}, webhooks: [{name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, clientConfig: {url: "https://127.0.0.1:1/a"}, objectSelector: {matchLabels: {a: b}}, matchConditions: [{name: m, expression: "true"}], rules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [a]}]}]}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, focus: "webhooks.0.(clientC|reinv)", metadata: {name: mutating}, webhooks: [{name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, clientConfig: {service: {name: s, namespace: a, path: /a, port: 443}}}]}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: policy}, spec: {paramKind: {apiVersion: v1, kind: ConfigMap}, matchConstraints: {resourceRules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [a], resourceNames: [a]}]}, variables: [{name: v, expression: "1"}], validations: [{expression: "true", message: m, messageExpression: "'a'", reason: Invalid}], auditAnnotations: [{key: k, valueExpression: "'a'"}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: policybinding}, spec: {policyName: none, validationActions: [Deny], paramRef: {name: p, namespace: a, parameterNotFoundAction: Deny}, matchResources: {objectSelector: {}}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: seeds.example.com}
spec: {group: example.com, scope: Namespaced, names: {plural: seeds, singular: seed, kind: Seed, shortNames: [sd], categories: [all]}, conversion: {strategy: None}, versions: [{name: v1, served: true, storage: true, selectableFields: [{jsonPath: .spec.a}], additionalPrinterColumns: [{name: A, type: string, jsonPath: .spec.a}], subresources: {status: {}, scale: {specReplicasPath: .spec.r, statusReplicasPath: .status.r, labelSelectorPath: .status.s}}, schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {a: {type: string}}}}}}}]}
---
{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema, metadata: {name: flow}, spec: {priorityLevelConfiguration: {name: global-default}, matchingPrecedence: 500, distinguisherMethod: {type: ByUser}, rules: [{subjects: [{kind: ServiceAccount, serviceAccount: {name: s, namespace: a}}], resourceRules: [{verbs: [get], apiGroups: [a], resources: [a], namespaces: [a]}], nonResourceRules: [{verbs: [get], nonResourceURLs: [/a]}]}]}}
---
{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, metadata: {name: level}, spec: {type: Limited, limited: {nominalConcurrencyShares: 5, limitResponse: {type: Queue, queuing: {queues: 8, handSize: 2}}}}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: deviceclass}, spec: {selectors: [{cel: {expression: "device.driver == 'a'"}}], config: [{opaque: {driver: d.example.com, parameters: {a: b}}}]}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: claim}, spec: {devices: {requests: [{name: r, exactly: {deviceClassName: c, count: 1}}, {name: s, firstAvailable: [{name: a, deviceClassName: c}]}], constraints: [{requests: [r], matchAttribute: example.com/a}], config: [{requests: [s/a], opaque: {driver: d.example.com, parameters: {a: b}}}]}}, status: {allocation: {devices: {results: [{request: r, driver: d.example.com, pool: p, device: d}]}}, reservedFor: [{resource: pods, name: p, uid: u}], devices: [{driver: d.example.com, pool: p, device: d, networkData: {ips: [1.2.3.4/24]}}]}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: resourceslice}, spec: {driver: d.example.com, nodeName: n1, pool: {name: p, generation: 1, resourceSliceCount: 1}, devices: [{name: d, attributes: {a: {string: s}, v: {version: 1.0.0}}, capacity: {m: {value: 1Gi}}}]}}
---
{apiVersion: v1, kind: LimitRange, metadata: {name: limits}, spec: {limits: [{type: Container, max: {cpu: "2"}, min: {cpu: 100m}, default: {cpu: "1"}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: "4"}}, {type: PersistentVolumeClaim, max: {storage: 1Gi}}]}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: quota}, spec: {hard: {pods: "5", cpu: "1"}, scopes: [NotTerminating], scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [a]}]}}, status: {hard: {pods: "5"}, used: {pods: "1"}}}
