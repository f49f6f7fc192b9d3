# The kinds of which the recorded requests leave no object.
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: swap}
spec: {drivers: [{name: csi.example.com, nodeID: a, allocatable: {count: 3}}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: swap}
storageClassName: fast
capacity: 1Gi
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: swap}
spec: {attacher: csi.example.com, nodeName: a, source: {persistentVolumeName: a}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: swap}
driverName: csi.example.com
parameters: {iops: "100"}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: swap}
spec: {policyName: none, validationActions: [Warn]}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: swap}
spec: {selectors: [{cel: {expression: device.driver == "gpu.example.com"}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: swap}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: swap}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: swap}
spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: swap}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: swap}
spec:
  driver: gpu.example.com
  allNodes: true
  pool: {name: a, generation: 1, resourceSliceCount: 1}
  devices: [{name: a, attributes: {cores: {int: 8}}, capacity: {memory: {value: 8Gi}}}]
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: swap}
spec: {cidrs: [10.200.0.0/24]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: swap}
webhooks:
- {name: swap.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: "https://127.0.0.1"}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: swap}
spec:
  matchConstraints:
    resourceRules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [pods]}]
  validations: [{expression: "true"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: swap}
spec:
  matchConstraints:
    resourceRules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [pods]}]
  reinvocationPolicy: Never
  mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: swap}
spec: {policyName: none}
