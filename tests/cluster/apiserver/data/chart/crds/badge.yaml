apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: badges.chart.example.com}
spec:
  group: chart.example.com
  scope: Namespaced
  names: {plural: badges, kind: Badge}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Last, type: string, jsonPath: ".spec.hosts[-1:]"}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              hosts: {type: array, items: {type: string}, x-kubernetes-list-type: set}
              requester: {type: string}
