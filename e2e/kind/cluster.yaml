# SPDX-License-Identifier: Apache-2.0
# Two nodes for pods, so that traffic crosses nodes. Uses kind's default CNI plugin, whose directories match deploy/base.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
- role: control-plane
- role: worker
- role: worker
