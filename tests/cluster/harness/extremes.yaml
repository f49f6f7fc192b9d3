# An application whose objects refer to each other and whose pods run. `extremes.py` changes its numbers.
apiVersion: v1
kind: Service
metadata: {name: app}
spec:
  type: NodePort
  selector: {app: app}
  externalIPs: [192.0.2.1]
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 5}}
  ports: [{name: http, port: 80, targetPort: 80}, {name: udp, port: 81, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, loadBalancerSourceRanges: [192.0.2.0/24], ports: [{name: http, port: 8000}]}
status: {loadBalancer: {ingress: [{ip: 192.0.2.2, ports: [{port: 8000, protocol: TCP}]}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: balanced, labels: {kubernetes.io/service-name: balanced}}
addressType: IPv4
endpoints: [{addresses: [192.0.2.3]}]
ports: [{name: http, port: 80}]
---
{apiVersion: v1, kind: Endpoints, metadata: {name: balanced}, subsets: [{addresses: [{ip: 192.0.2.4}], ports: [{name: http, port: 80}]}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: app}
spec:
  podSelector: {}
  ingress: [{from: [{ipBlock: {cidr: 192.0.0.0/8, except: [192.0.2.0/24]}}, {podSelector: {}}], ports: [{port: 80, endPort: 90}, {port: http}]}]
  egress: [{to: [{namespaceSelector: {}}], ports: [{port: http}, {port: 53, protocol: UDP}]}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: app
  annotations:
    nginx.ingress.kubernetes.io/proxy-connect-timeout: "1"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "1"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "1"
    nginx.ingress.kubernetes.io/proxy-body-size: "1000"
    nginx.ingress.kubernetes.io/permanent-redirect-code: "301"
spec:
  ingressClassName: kijabi
  rules: [{host: app.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}]}}]
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: app}, data: {key: "1"}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app, annotations: {deployment.kubernetes.io/revision: "1"}}
spec:
  replicas: 2
  selector: {matchLabels: {app: app}}
  strategy: {rollingUpdate: {}}
  template:
    metadata: {labels: {app: app}, annotations: {controller.kubernetes.io/pod-deletion-cost: "1"}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1", command: [httpd, -f], ports: [{name: http, containerPort: 80}], resources: {requests: {cpu: 1m}}}]
      tolerations: [{key: key, operator: Exists, effect: NoExecute}]
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {}}]
      affinity:
        nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: size, operator: Gt, values: ["1"]}]}}]}
        podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {}}}]}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: app}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: app}
  maxReplicas: 3
  behavior: {scaleUp: {policies: [{type: Percent, value: 1, periodSeconds: 5}]}, scaleDown: {policies: [{type: Pods, value: 1, periodSeconds: 5}]}}
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: app}, spec: {maxUnavailable: 1, selector: {}}}
---
apiVersion: v1
kind: Pod
metadata: {name: probed, labels: {app: app}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: busybox:1
    command: [httpd, -f]
    startupProbe: {exec: {command: ["true"]}, periodSeconds: 1}
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}
    livenessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
    lifecycle: {postStart: {sleep: {seconds: 0}}, preStop: {sleep: {seconds: 1}}}
---
apiVersion: v1
kind: Pod
metadata: {name: mounting}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {supplementalGroups: [1], sysctls: [{name: net.ipv4.tcp_keepalive_time, value: "60"}]}
  hostAliases: [{ip: 192.0.2.5, hostnames: [alias]}]
  dnsConfig: {searches: [example], options: [{name: ndots, value: "1"}]}
  containers:
  - name: main
    image: busybox:1
    command: [sleep, 1h]
    env: [{name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
    volumeMounts: [{name: memory, mountPath: /memory}, {name: files, mountPath: /files}]
  volumes:
  - {name: memory, emptyDir: {medium: Memory}}
  - name: files
    projected:
      sources:
      - configMap: {name: app, items: [{key: key, path: key}]}
      - serviceAccountToken: {path: token}
      - downwardAPI: {items: [{path: memory, resourceFieldRef: {containerName: main, resource: limits.memory}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: limited}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "busybox:1", command: [sleep, 1h], resources: {requests: {cpu: "0", memory: "0", ephemeral-storage: "0"}, limits: {cpu: 100m, memory: 32Mi, ephemeral-storage: 1Mi}}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: state}
spec:
  podManagementPolicy: Parallel
  ordinals: {}
  updateStrategy: {rollingUpdate: {}}
  selector: {matchLabels: {app: state}}
  template: {metadata: {labels: {app: state}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: "busybox:1", command: [sleep, 1h]}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  updateStrategy: {rollingUpdate: {}}
  selector: {matchLabels: {app: daemon}}
  template: {metadata: {labels: {app: daemon}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: "busybox:1", command: [sleep, 1h]}]}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: idle, annotations: {deployment.kubernetes.io/desired-replicas: "1"}}
spec:
  replicas: 0
  selector: {matchLabels: {app: idle}}
  template: {metadata: {labels: {app: idle}}, spec: {schedulingGates: [{name: closed}], containers: [{name: main, image: "busybox:1"}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: failing}
spec:
  completionMode: Indexed
  completions: 2
  backoffLimitPerIndex: 1
  successPolicy: {rules: [{succeededIndexes: "0"}]}
  podFailurePolicy: {rules: [{action: Count, onExitCodes: {operator: In, values: [1]}}]}
  template: {spec: {restartPolicy: Never, containers: [{name: main, image: "busybox:1", command: ["false"]}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: cron}
spec:
  schedule: "* * * * *"
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: "busybox:1", command: ["true"]}]}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: claim}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: v1
kind: Node
metadata: {name: stranger, labels: {size: "2", kubernetes.io/hostname: stranger}}
spec: {podCIDR: 198.51.100.0/24, taints: [{key: key, effect: NoExecute}]}
status:
  capacity: {cpu: "1", memory: 1Gi, pods: "10"}
  allocatable: {cpu: "1", memory: 1Gi, pods: "10"}
  addresses: [{type: InternalIP, address: 192.0.2.6}]
  conditions: [{type: Ready, status: "True"}]
  images: [{names: ["busybox:1"]}]
