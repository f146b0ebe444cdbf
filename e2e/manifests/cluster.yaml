# SPDX-License-Identifier: Apache-2.0
# The two nodes, and namespaces inside and outside of the mesh.
apiVersion: v1
kind: Node
metadata: {name: node-a, labels: {topology.kubernetes.io/region: lab, topology.kubernetes.io/zone: zone-a}}
status: {addresses: [{type: InternalIP, address: 10.77.0.1}]}
---
apiVersion: v1
kind: Node
metadata: {name: node-b, labels: {topology.kubernetes.io/region: lab, topology.kubernetes.io/zone: zone-b}}
status: {addresses: [{type: InternalIP, address: 10.77.0.2}]}
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system}
---
apiVersion: v1
kind: Namespace
metadata: {name: default}
---
# In the mesh.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}
---
# In the mesh, and plaintext is denied (see policies.yaml).
apiVersion: v1
kind: Namespace
metadata: {name: strict, labels: {istio.io/dataplane-mode: ambient}}
---
# Not in the mesh.
apiVersion: v1
kind: Namespace
metadata: {name: outside}
