apiVersion: v2
name: skerry
description: A replicated, transactional key-value store that speaks TiKV's protocol
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: '>=1.30.0-0'
keywords: [database, key-value, raft, tikv]
