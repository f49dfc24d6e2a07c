apiVersion: v2
name: spline
description: Spline's CSI driver, alone or with a whole cluster on the nodes' disks
type: application
version: 0.4.0
appVersion: 0.4.0
# Tokens of pods name their node from this version on.
kubeVersion: ">=1.30.0-0"
