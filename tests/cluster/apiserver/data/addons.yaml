# A network plugin and an ingress controller, with the kinds and fields that such add-ons use.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ranges.net.example.com, creationTimestamp: null}
spec:
  group: net.example.com
  scope: Cluster
  preserveUnknownFields: false
  names: {plural: ranges, kind: Range}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          metadata: {type: object}
          spec:
            type: object
            properties:
              cidr: {type: string, maxLength: 43, x-kubernetes-validations: [{rule: isCIDR(self)}]}
              port: {anyOf: [{type: integer}, {type: string}], pattern: "^.*", x-kubernetes-int-or-string: true}
              slots: {type: array, items: {type: integer, nullable: true}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: addon}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: addon}
rules:
- {apiGroups: [""], resources: [nodes/status, pods/status], verbs: [patch]}
- {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [addon], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: addon}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addon}
subjects: [{kind: ServiceAccount, name: addon, namespace: default}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: network}
spec:
  selector: {matchLabels: {app: network}}
  template:
    metadata: {labels: {app: network}}
    spec:
      hostNetwork: true
      serviceAccountName: addon
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      volumes: [{name: plugins, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}]
      initContainers:
      - name: install
        image: network:1
        securityContext: {privileged: true}
        volumeMounts: [{name: plugins, mountPath: /host, mountPropagation: Bidirectional}]
      containers:
      - name: agent
        image: network:1
        env: [{name: NODE, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: edge}
spec:
  selector: {matchLabels: {app: edge}}
  template:
    metadata: {labels: {app: edge}}
    spec:
      containers:
      - name: proxy
        image: edge:1
        ports: [{name: http, containerPort: 8080}]
        readinessProbe: {httpGet: {port: http}}
        lifecycle: {preStop: {sleep: {seconds: 1}}}
        securityContext: {runAsUser: 101, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
---
apiVersion: v1
kind: Service
metadata: {name: edge}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ipFamilyPolicy: SingleStack
  selector: {app: edge}
  ports: [{port: 80, targetPort: http, appProtocol: http}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: edge}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: edge}}}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: edge}
spec: {controller: example.com/edge}
