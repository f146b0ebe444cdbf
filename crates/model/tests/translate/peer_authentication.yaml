# STRICT and its exceptions, by level: mesh, namespace, workload, port.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: istio-system}
spec: {mtls: {mode: STRICT}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: ignored, namespace: istio-system}
spec: {selector: {matchLabels: {app: plain}}, mtls: {mode: DISABLE}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: open}
spec: {mtls: {mode: PERMISSIVE}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: silent, namespace: silent}
spec: {}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: exempt, namespace: silent}
spec:
  selector: {matchLabels: {app: exempt}}
  portLevelMtls: {8080: {mode: PERMISSIVE}, 9090: {mode: DISABLE}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: only-disable, namespace: silent}
spec: {selector: {matchLabels: {app: disable}}, portLevelMtls: {8080: {mode: DISABLE}}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: one-port, namespace: open}
spec: {selector: {matchLabels: {app: one-port}}, portLevelMtls: {443: {mode: STRICT}}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: unreadable, namespace: open}
spec: {selector: {matchLabels: {app: unreadable}}, mtls: {mode: STRCT}}
---
apiVersion: v1
kind: Pod
metadata: {name: inherits-mesh, namespace: plain, labels: {app: plain}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata: {name: open, namespace: open}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.2}
---
apiVersion: v1
kind: Pod
metadata: {name: one-port, namespace: open, labels: {app: one-port}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.3}
---
apiVersion: v1
kind: Pod
metadata: {name: unreadable, namespace: open, labels: {app: unreadable}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.4}
---
apiVersion: v1
kind: Pod
metadata: {name: exempt, namespace: silent, labels: {app: exempt}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.5}
---
apiVersion: v1
kind: Pod
metadata: {name: disable, namespace: silent, labels: {app: disable}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.6}
