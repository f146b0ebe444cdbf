// SPDX-License-Identifier: Apache-2.0
// The JSON API of `ambient dashboard` (ambient/src/web). Every request is a GET.
// Every string may come from traffic or from the cluster: show it as text only.

/** The body of every response other than 200: 400 bad input, 403 refused, 404, 502 the mesh failed, 503 busy. */
export interface ApiError {
  error: string;
}

/** Something that could not be read. The rest of the response is still valid. */
export interface Unread {
  target: string;
  cause: string;
}

export interface Timed {
  /** When the mesh was read, in milliseconds since the Unix epoch. */
  readAt: number;
}

/** The state of the background sampling. */
export interface Sampling extends Timed {
  /** The first window is incomplete, so there are no rates yet. Ask again in a second. */
  sampling: boolean;
  /** The time that the figures cover. */
  windowSeconds: number;
  unread: Unread[];
}

export interface Requests {
  count: number;
  failures: number;
  denied: number;
  perSecond: number;
  /** 0 to 1, of the requests that were not denied; null without any. */
  successRate: number | null;
  latencyMs: { p50: number; p95: number; p99: number } | null;
}

export interface Tcp {
  open: number;
  /** All attempts, so it includes the failed ones. */
  opened: number;
  failed: number;
  denied: number;
  readBytes: number;
  writeBytes: number;
  readBytesPerSecond: number;
  writeBytesPerSecond: number;
}

/** Figures over the window, as in `ambient stat --output json`. Only waypoints and gateways see requests. */
export interface Stats {
  requests: Requests | null;
  tcp: Tcp | null;
}

export type NodeKind = "workload" | "service" | "waypoint" | "gateway" | "external";

export interface GraphNode extends Stats {
  /** Unique and stable; opaque. */
  id: string;
  kind: NodeKind;
  /** Empty for most external peers. */
  namespace: string;
  name: string;
  inMesh: boolean;
  /** A workload's or proxy's pods, or a service's endpoints. Workloads, waypoints and gateways with pods have a workload page. */
  pods: number;
  /** For a service, the ids of the workloads behind it; else empty. */
  backends: string[];
  /** The id of the waypoint that it uses. */
  waypoint: string | null;
}

export interface Peer {
  namespace: string;
  workload: string;
  identity: string | null;
}

/** Traffic from a client to the workload that served it. An ingress gateway is the source of its edges. */
export interface GraphEdge extends Stats {
  /**
   * Node ids in order, at least two: source, [waypoint], [service], [workload]. Draw one arrow for each
   * neighbouring pair. Traffic that reached no workload, as after a denial at a waypoint, ends earlier.
   */
  path: string[];
  /** The hosts outside the mesh that it leads to. */
  hosts: string[];
  source: Peer;
  destination: Peer;
  service: { namespace: string; name: string } | null;
  hops: { kind: "waypoint" | "gateway"; namespace: string; name: string }[];
  mutualTls: boolean;
  /** "same_node": authenticated inside one ztunnel, and never on the network. Null if no connection was established. */
  security: "mutual_tls" | "same_node" | "plaintext" | null;
  /** False if it had traffic only before the window. */
  active: boolean;
}

/** GET /api/graph: the whole mesh, idle workloads and services included. 502 if no proxy can be found. */
export interface Graph extends Sampling {
  nodes: GraphNode[];
  edges: GraphEdge[];
}

export interface Pod {
  name: string;
  node: string;
  addresses: string[];
  /** "Healthy" or "Unhealthy". */
  status: string;
  inMesh: boolean;
}

export interface Policy {
  namespace: string;
  name: string;
  /** ztunnel enforces L4, a waypoint or gateway L7. */
  layer: "L4" | "L7";
  /** ALLOW, DENY, CUSTOM or AUDIT. */
  action: string;
  dryRun: boolean;
  /** Why it applies, such as "namespace" or "service shop/web". */
  scope: string;
  /** One line for each rule; the index is the rule's number. */
  rules: string[];
}

export interface Route {
  /** HTTPRoute, GRPCRoute, TCPRoute, TLSRoute or VirtualService. */
  kind: string;
  namespace: string;
  name: string;
  /** The services or gateways that it is attached to. */
  parents: string[];
  /** Each is one line of text, such as "path PathPrefix /api" and "old:80 (weight 90)". */
  rules: { matches: string[]; backends: string[]; filters: string[] }[];
}

export interface Certificate {
  identity: string;
  /** The proxy that holds it. */
  proxy: string;
  state: string;
  /** Null until it is issued, and for a proxy that does not report it. Times are RFC 3339. */
  serial: string | null;
  validFrom: string | null;
  validUntil: string | null;
}

/** GET /api/workload?namespace=NAMESPACE&name=NAME. 404 if there is none. */
export interface Workload extends Sampling {
  /** Its node in the graph, with its figures. */
  node: GraphNode;
  pods: Pod[];
  services: GraphNode[];
  /** Edges that end at it or pass through it, and edges that start at it. */
  inbound: GraphEdge[];
  outbound: GraphEdge[];
  policies: Policy[];
  routes: Route[];
  certificates: Certificate[];
  history: Point[];
}

/** GET /api/check: `ambient check --output json`. It can take several seconds. */
export interface Check extends Timed {
  ok: boolean;
  findings: { category: string; level: "ok" | "warning" | "failure"; message: string; code?: string; fix?: string }[];
}

export interface DenialPeer {
  address: string;
  identity: string | null;
  /** Null if the address is not known in the mesh. */
  namespace: string | null;
  /** A workload or service, as in the graph. */
  name: string | null;
  kind: NodeKind | null;
}

export interface Denial {
  unixMilliseconds: number;
  proxy: { kind: "ztunnel" | "waypoint" | "gateway"; name: string; gateway: string };
  /** `protocol` is "udp" or a request's scheme. */
  call: { service?: string; port?: number; protocol?: string; method?: string; host?: string; path?: string };
  source: DenialPeer;
  destination: DenialPeer;
  /** NAMESPACE/NAME and rule number of the deciding rule; null if no single rule decided. */
  policy: string | null;
  rule: number | null;
  /** If it was denied because no ALLOW rule matched: the ALLOW policies that apply now. Else null. */
  allowPolicies: string[] | null;
  /** The proxy's own words. */
  reason: string;
  /** The reason in terms of the user's own objects. */
  description: string;
}

/** GET /api/denials: newest first, at most 200. */
export interface Denials extends Timed {
  denials: Denial[];
  unread: Unread[];
}

/**
 * GET /api/explain?source=&destination=[&method=][&path=][&gateway=][&header=NAME:VALUE]...
 * The fields are the arguments of `ambient explain`. An empty one counts as absent. 400 for bad input or an unknown name.
 */
export interface Explanation {
  allowed: boolean;
  verdict: "allowed" | "notAllowed" | "unknown";
  /** The last line of `ambient explain`, such as "NOT ALLOWED: denied by policy shop/no rule 0". */
  result: string;
  /** The lines before it. A line with `nested` belongs to the last line without. */
  lines: { label: string; value: string; nested: boolean }[];
}

/** GET /api/about. */
export interface About {
  /** The kubeconfig context or the lab. */
  context: string | null;
}

/** The rates per second, and the latencies in milliseconds, of the window that ends at `time`. */
export interface Point {
  time: number;
  requests: number;
  failedRequests: number;
  deniedRequests: number;
  connections: number;
  failedConnections: number;
  deniedConnections: number;
  p50: number | null;
  p99: number | null;
}

/** A row of `ambient stat --output json`. */
export interface Row extends Stats {
  namespace: string;
  name: string;
  meshed: { meshed: number; total: number } | null;
}

/** An entry of ztunnel's /debug/external, summed over the nodes. */
export interface ExternalHost {
  namespace: string;
  workload: string;
  host: string;
  port: number;
  connections: number;
  failed: number;
  denied: number;
  wouldDeny: number;
  idleSeconds: number;
}

/** GET /api/overview[?namespace=NAMESPACE]: the namespaces, or the workloads of one. */
export interface Overview extends Sampling {
  rows: Row[];
  externalHosts: ExternalHost[];
  history: Point[];
}

/** An event of `ambient tap --output json`. Only a connection has `event`. */
export interface LiveEvent {
  id: number;
  denied: boolean;
  unixMilliseconds: number;
  event?: "closed" | "denied" | "failed";
  client: { namespace?: string; workload?: string; address?: string };
  server: LiveEvent["client"];
  service?: string;
  authority?: string;
  method?: string;
  path?: string;
  status?: number;
  grpcStatus?: number;
  milliseconds?: number;
  latencyMilliseconds?: number;
  error?: string;
}

/** GET /api/live[?resource=KIND/NAMESPACE/NAME]: newest first, at most 200. The first request starts the taps. */
export interface Live extends Timed {
  events: LiveEvent[];
  skipped: number;
  unread: Unread[];
}
