# The test itself is the webhook behind this Service.
apiVersion: v1
kind: Service
metadata: {name: webhook}
spec: {ports: [{name: https, port: 443}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: webhook, labels: {kubernetes.io/service-name: webhook}}
addressType: IPv4
ports: [{name: https, port: {{ .Values.port }}}]
endpoints: [{addresses: [{{ .Values.address }}]}]
{{- range list "Mutating" "Validating" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: {{ . }}WebhookConfiguration
metadata: {name: badges}
webhooks:
- name: badges.chart.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 30
  rules: [{apiGroups: [chart.example.com], apiVersions: [v1], operations: [CREATE], resources: ["*/*"]}]
  clientConfig:
    caBundle: {{ $.Values.caBundle }}
    service: {name: webhook, namespace: {{ $.Release.Namespace }}, path: /{{ lower . }}}
{{- end }}
