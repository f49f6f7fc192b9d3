apiVersion: batch/v1
kind: Job
metadata:
  name: prepare
  annotations: {helm.sh/hook: pre-install}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "busybox:1", command: [echo, prepared]}]
---
apiVersion: chart.example.com/v1
kind: Badge
metadata:
  name: first
  annotations: {helm.sh/hook: "post-install,post-upgrade"}
spec: {hosts: [a.example.com, {{ .Values.host }}]}
