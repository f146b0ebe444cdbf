# A captured pod whose address the kubelet has not reported yet is a workload without addresses or services.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {clusterIP: 10.96.0.1, selector: {app: web}, publishNotReadyAddresses: true, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: in-hook, namespace: shop, uid: u1, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node-a, containers: [{name: app, image: app}]}
---
# Left out: not captured.
apiVersion: v1
kind: Pod
metadata: {name: not-captured, namespace: shop, uid: u2, labels: {app: web}}
spec: {nodeName: node-a, containers: [{name: app, image: app}]}
---
# Left out: its address is invalid.
apiVersion: v1
kind: Pod
metadata: {name: invalid, namespace: shop, uid: u3, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node-a, containers: [{name: app, image: app}]}
status: {podIPs: [{ip: nowhere}]}
