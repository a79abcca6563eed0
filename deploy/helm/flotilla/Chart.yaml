apiVersion: v2
name: flotilla
description: A sharded, replicated, transactional key-value store
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"
