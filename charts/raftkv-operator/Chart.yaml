apiVersion: v2
name: raftkv-operator
description: Runs RaftKV, a replicated key-value store, on Kubernetes
type: application
version: 2.0.0
appVersion: 2.0.0
kubeVersion: ">=1.29.0-0"
