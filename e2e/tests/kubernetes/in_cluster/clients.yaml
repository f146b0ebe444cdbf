# SPDX-License-Identifier: Apache-2.0
# kubectl with no configuration but its pod's: address, token, root certificate and namespace. The test fills in its path.
apiVersion: v1
kind: Namespace
metadata: {name: clients, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: reader, namespace: clients}
---
# The role `view` has rules only through aggregation.
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader, namespace: clients}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: reader, namespace: clients}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: meshed, namespace: clients}
spec:
  template:
    spec:
      nodeName: node-a
      serviceAccountName: reader
      restartPolicy: OnFailure
      containers: [{name: kubectl, image: kubectl, command: ["KUBECTL", get, serviceaccount/reader, --output=name]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: plain, namespace: clients}
spec:
  template:
    metadata: {labels: {istio.io/dataplane-mode: none}}
    spec:
      nodeName: node-b
      serviceAccountName: reader
      restartPolicy: OnFailure
      containers: [{name: kubectl, image: kubectl, command: ["KUBECTL", get, serviceaccount/reader, --output=name]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: host-network, namespace: clients}
spec:
  template:
    spec:
      hostNetwork: true
      serviceAccountName: reader
      restartPolicy: OnFailure
      containers: [{name: kubectl, image: kubectl, command: ["KUBECTL", get, serviceaccount/reader, --output=name]}]
