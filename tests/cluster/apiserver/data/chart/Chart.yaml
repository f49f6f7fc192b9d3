apiVersion: v2
name: badges
description: A chart in the shape of a certificate operator
version: 1.0.0
kubeVersion: ">= 1.30.0-0"
