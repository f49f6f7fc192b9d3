# Addresses for services of the type LoadBalancer, on a network without a cloud: MetalLB's custom
# resources, which Kijabi obeys itself. Put addresses of your own network in, which nobody else has.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ipaddresspools.metallb.io
spec:
  group: metallb.io
  names:
    kind: IPAddressPool
    listKind: IPAddressPoolList
    plural: ipaddresspools
    singular: ipaddresspool
  scope: Namespaced
  versions:
    - name: v1beta1
      served: true
      storage: true
      additionalPrinterColumns:
        - name: Auto Assign
          type: boolean
          jsonPath: .spec.autoAssign
        - name: Avoid Buggy IPs
          type: boolean
          jsonPath: .spec.avoidBuggyIPs
        - name: Addresses
          type: string
          jsonPath: .spec.addresses
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [addresses]
              properties:
                addresses:
                  description: Ranges such as 192.0.2.0/28 or 192.0.2.10-192.0.2.20.
                  type: array
                  items:
                    type: string
                autoAssign:
                  description: Whether services get these addresses that do not ask for the pool.
                  type: boolean
                  default: true
                avoidBuggyIPs:
                  description: Whether addresses that end in 0 or 255 are left out.
                  type: boolean
                  default: false
                serviceAllocation:
                  description: Whose services get these addresses.
                  type: object
                  properties:
                    priority:
                      type: integer
                      minimum: 0
                    namespaces:
                      type: array
                      items:
                        type: string
                    serviceSelectors:
                      type: array
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: l2advertisements.metallb.io
spec:
  group: metallb.io
  names:
    kind: L2Advertisement
    listKind: L2AdvertisementList
    plural: l2advertisements
    singular: l2advertisement
  scope: Namespaced
  versions:
    - name: v1beta1
      served: true
      storage: true
      additionalPrinterColumns:
        - name: IPAddressPools
          type: string
          jsonPath: .spec.ipAddressPools
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                ipAddressPools:
                  description: The pools whose addresses are answered for; all, if none is named.
                  type: array
                  items:
                    type: string
                ipAddressPoolSelectors:
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                nodeSelectors:
                  description: The nodes that may answer; all, if there is none.
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata:
  name: first-pool
  namespace: kube-system
spec:
  addresses:
    - 192.168.1.240-192.168.1.250
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata:
  name: local-network
  namespace: kube-system
