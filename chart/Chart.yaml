apiVersion: v2
name: threefold
description: Disaster recovery for PostgreSQL. Each save is on two of three stores before it is confirmed.
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.27.0-0"
