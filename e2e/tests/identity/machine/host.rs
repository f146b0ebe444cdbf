// SPDX-License-Identifier: Apache-2.0
//! A machine keeps its firewall, its routing tables and its containers.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::{Node, resolver};
use e2e::workloads::traffic::Outcome;

use super::{
    ECHO, HOST, Machine, Process, echo, lab, log, own, require_denied, wait_for_access_log,
    wait_until_ready,
};

const PRIVATE: u16 = 7000;
const PUBLISHED: u16 = 7080;

#[test]
#[ignore = "needs the nft program, and the external host for itself"]
fn a_machine_stays_a_normal_host() -> Result<()> {
    lab().apply(super::OBJECTS)?;
    let mut server = lab().exec_command(HOST, &["serve", &format!("echo={ECHO}")]);
    let _server = Process(server.spawn()?);
    let mut machine = Machine::bootstrap()?;
    machine.start("")?;
    wait_until_ready()?;
    lab().wait_for_workload(Node::A, "shop/db-1", |workload| {
        workload["protocol"] == "HBONE"
    })?;

    keeps_its_firewall(&mut machine)?;
    drops_untracked_connections()?;
    serves_a_container(&machine)?;
    let _watch = super::repair::restores_its_capture(&machine)?;
    keeps_its_routes_and_reports_conflicts(&mut machine)
}

pub(super) fn shell(script: &str) -> Result<String> {
    lab().run_ok(&["exec", HOST, "--", "sh", "-ec", script])
}

/// As in firewalld's rules, connections with DNAT are accepted.
fn keeps_its_firewall(machine: &mut Machine) -> Result<()> {
    let mut server = lab().exec_command(HOST, &["serve", &format!("echo={PRIVATE}")]);
    let _server = Process(server.spawn()?);
    eventually("the server", HANG_TIMEOUT, || echo("node-a", own(PRIVATE)))?;
    shell(&format!(
        "nft 'table inet firewall {{ chain input {{ type filter hook input priority 0; ct state established accept; ct status dnat accept; \
         iifname lo accept; tcp dport {{ {ECHO}, 15008 }} accept; meta l4proto tcp reject with tcp reset; }}; }}'"
    ))?;
    echo("node-a", own(ECHO))?;
    let report = lab().traffic("node-a", &["echo", &own(PRIVATE).to_string()])?;
    ensure!(report.outcome == Outcome::Refused, "{report:?}");

    machine.start("")?;
    wait_until_ready()?;
    ensure!(log()?.contains("so that port is closed"), "{}", log()?);
    ensure!(shell("nft list ruleset")?.contains("tcp dport 15008 fib daddr type local counter"));
    eventually("ztunnel's warning", HANG_TIMEOUT, || {
        ensure!(log()?.contains("port 15008 is closed because of the machine's firewall"));
        Ok(())
    })?;

    let apply = machine.unit("ExecStartPre")?;

    // A reload removes the rules. A tunnel that opens meanwhile must not outlast an `apply` without the settings.
    let without_settings = apply.trim_start_matches('+');
    shell(&format!("TUNNEL_PORTS='*' {without_settings}"))?;
    eventually("a tunnel", HANG_TIMEOUT, || {
        echo("shop/client", own(PRIVATE))
    })?;
    let report = shell(without_settings)?;
    ensure!(report.contains("so that port is closed"), "{report}");
    ensure!(echo("shop/client", own(PRIVATE)).is_err());

    let report = shell(&format!(
        "TUNNEL_PORTS={ECHO} {}",
        apply.trim_start_matches('+')
    ))?;
    ensure!(report.contains("stays closed until ztunnel"), "{report}");

    machine.start(&format!("TUNNEL_PORTS={ECHO}"))?;
    wait_until_ready()?;
    eventually("the tunnel", HANG_TIMEOUT, || {
        echo("shop/client", own(ECHO))
    })?;
    require_denied("shop/client", own(PRIVATE))?;
    wait_for_access_log(&[("error", "TUNNEL_PORTS")])?;

    shell("nft delete table inet firewall")?;
    machine.start("")?;
    wait_until_ready()
}

fn drops_untracked_connections() -> Result<()> {
    let mut server = lab().exec_command("resolver", &["serve", &format!("echo={PRIVATE}")]);
    let _server = Process(server.spawn()?);
    let calls = [
        ("node-a", own(ECHO).to_string()),
        (HOST, format!("{}:{PRIVATE}", resolver().v4)),
    ];
    for (client, server) in &calls {
        eventually("a tracked connection", HANG_TIMEOUT, || {
            echo(client, server)
        })?;
    }

    shell(&format!(
        "for hook in prerouting output; do for port in sport dport; do
          nft \"table inet tuning {{ chain $hook {{ type filter hook $hook priority -300; tcp $port {{ {ECHO}, {PRIVATE} }} notrack; }}; }}\"
        done; done"
    ))?;
    for (client, server) in &calls {
        ensure!(echo(client, server).is_err(), "{client} reaches {server}");
    }
    shell("nft delete table inet tuning").map(drop)
}

/// With the rules that Docker adds after the mesh's.
fn serves_a_container(machine: &Machine) -> Result<()> {
    let pid_file = lab().state().root().join("container-pid");
    let e2e = env!("CARGO_BIN_EXE_e2e");
    let serve = format!("echo $$ > {}; exec {e2e} serve echo=80", pid_file.display());
    let mut container = lab().command(&["exec", HOST, "--", "unshare", "-n", "sh", "-c", &serve]);
    let _container = Process(container.spawn()?);
    let pid: u32 = eventually("the container", HANG_TIMEOUT, || {
        Ok(std::fs::read_to_string(&pid_file)?.trim().parse()?)
    })?;
    shell(&format!(
        "ip link add bridge0 type bridge; ip address add 10.77.9.1/24 dev bridge0; ip link set bridge0 up
        echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables
        ip link add veth9 type veth peer name eth9 netns {pid}; ip link set veth9 master bridge0 up
        nsenter -t {pid} -n sh -ec 'ip address add 10.77.9.2/24 dev eth9; ip link set eth9 up; ip route add default via 10.77.9.1'
        echo 1 > /proc/sys/net/ipv4/ip_forward
        for hook in prerouting output; do
          nft \"table ip containers {{ chain $hook {{ type nat hook $hook priority -100; fib daddr type local tcp dport {PUBLISHED} dnat to 10.77.9.2:80; }}; }}\"
        done
        nft 'table ip containers {{ chain postrouting {{ type nat hook postrouting priority 100; ip saddr 10.77.9.0/24 masquerade; }}; }}'"
    ))?;

    // As `culvert-bridges.service` does.
    shell(
        &machine
            .unit("ExecStartPre")?
            .trim_start_matches('+')
            .replace(" apply", " bridges"),
    )?;

    // Both pass ztunnel, and so its policies.
    let published = own(PUBLISHED).to_string();
    for (client, field) in [("shop/client", "dst.hbone_addr"), ("node-a", "dst.addr")] {
        eventually("the published port", HANG_TIMEOUT, || {
            echo(client, &published)
        })?;
        wait_for_access_log(&[("direction", "inbound"), (field, &published)])?;
    }

    let mut server = lab().exec_command("resolver", &["serve", &format!("echo={ECHO}")]);
    let _server = Process(server.spawn()?);
    // A second container calls the first one's published port.
    let sibling = format!(
        "ip link add veth8 type veth peer name eth8; ip link set veth8 master bridge0 up
        unshare -n bash -ec 'nsenter -t $PPID -n ip link set eth8 netns $$; ip address add 10.77.9.3/24 dev eth8; ip link set eth8 up
          exec 3<>/dev/tcp/10.77.9.1/{PUBLISHED}; echo ping >&3; read -t 60 line <&3'; true"
    );
    shell(&sibling)?;

    // A saved firewall must load at the next boot.
    shell("(echo flush ruleset; nft list ruleset) | unshare -n nft -f /dev/stdin")?;

    for server in [resolver().v4.to_string(), "10.77.9.1".to_owned()] {
        eventually(
            &format!("the container's connection to {server}"),
            HANG_TIMEOUT,
            || {
                shell(&format!(
                    "nsenter -t {pid} -n bash -ec 'exec 3<>/dev/tcp/{server}/{ECHO}; echo ping >&3; read -t 5 line <&3'"
                ))
            },
        )?;
    }
    // A namespace ends some time after its last process, and its interface's route with it.
    shell("nft delete table ip containers; for link in bridge0 veth9; do ip link delete $link; done; ip link delete veth8 || true")
        .map(drop)
}

fn keeps_its_routes_and_reports_conflicts(machine: &mut Machine) -> Result<()> {
    machine.stop()?;
    let apply = machine.unit("ExecStartPre")?;
    let redirect = apply.trim_start_matches('+').trim_end_matches(" apply");
    let routing = || {
        eventually("the watch has dropped its copies", HANG_TIMEOUT, || {
            let found = shell("ip rule; ip route show table all | grep -v '::'; nft list tables")?;
            ensure!(!found.contains("culvert-watch"), "{found}");
            Ok(found)
        })
    };
    shell(&format!(
        "{redirect} remove; ip route add default dev eth0 table 100; ip route add local default dev lo table 100 metric 7"
    ))?;
    let before = routing()?;

    shell(&format!(
        "{redirect} apply; ip route show table 100 | grep eth0; {redirect} remove"
    ))?;
    assert_eq!(routing()?, before);

    shell("ip rule add fwmark 1/1 lookup 100 priority 500")?;
    let before = routing()?;
    let refusal = shell(&format!("! {redirect} apply 2>&1"))?;
    ensure!(
        refusal.contains("priority 500 selects the packet mark 0x539"),
        "{refusal}"
    );
    assert_eq!(routing()?, before);
    shell("ip rule delete priority 500; ip route flush table 100")?;

    reports_conflicting_rules(redirect)
}

/// Each set of rules is in a new network namespace.
fn reports_conflicting_rules(redirect: &str) -> Result<()> {
    const DOCKER: &str = "$T -t nat -N DOCKER; $T -t nat -A PREROUTING -j DOCKER; $T -t nat -A OUTPUT -j DOCKER
        $T -t nat -A DOCKER -p tcp --dport 80 -j DNAT --to 10.77.9.2
        $T -N DOCKER; $T -N DOCKER-USER; $T -A FORWARD -j DOCKER-USER; $T -A FORWARD -j DOCKER; $T -A DOCKER ! -i docker0 -o docker0 -j DROP; $T -P FORWARD DROP
        $T -t raw -A PREROUTING ! -i docker0 -d 10.77.9.2 -j DROP; echo 1 >/proc/sys/net/ipv4/ip_forward";
    let own_rule = |hook: &str, rule: &str| {
        format!(
            "nft 'table inet own {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}'"
        )
    };

    let resolver_on = |server: &str, control_plane: &str| {
        let file = lab().state().root().join("machine-resolv.conf");
        let file = file.display();
        format!(
            "echo nameserver {server} >{file}; export RESOLV_CONF={file} XDS_ADDRESS={control_plane}"
        )
    };

    let forward = |prerouting: &str, output: &str| {
        let target = "-p tcp --dport 81 -j DNAT --to 10.77.9.2";
        format!(
            "$T -t nat -A PREROUTING {prerouting} {target}; $T -t nat -A OUTPUT {output} {target}"
        )
    };

    for (rules, expected) in [
        ("true", "are installed"),
        (
            &*(forward("-s 10.0.0.1", "-s 10.0.0.1") + "; $T -P FORWARD ACCEPT"),
            "are installed",
        ),
        (&forward("", ""), "FORWARD refuses forwarded"),
        ("$T -I DOCKER -i eth0 -j DROP", "DOCKER refuses forwarded"),
        (
            "$T -I DOCKER -o docker0 ! -s 10.0.0.1 -j DROP",
            "DOCKER refuses forwarded",
        ),
        ("$T -t nat -I DOCKER -i eth0 -j RETURN", "from any client"),
        (
            &own_rule("prerouting", "ip daddr 10.77.9.2 drop"),
            "refuses forwarded",
        ),
        ("$T -A INPUT ! -i eth0 -p tcp -j DROP", "the interface lo"),
        (
            "$T -t nat -F DOCKER; $T -A INPUT -i lo -j ACCEPT; $T -P INPUT DROP",
            "are installed",
        ),
        (
            "$T -t raw -A PREROUTING -p tcp --dport 25 -j DROP",
            "sees only port 15008",
        ),
        (
            "echo 0 >/proc/sys/net/ipv4/ip_forward",
            "while forwarding is off",
        ),
        (
            "nft 'table ip own { chain c { type nat hook output priority -100; ip daddr 192.0.2.1 dnat to 10.77.9.2; }; }'",
            "are installed",
        ),
        (&forward("-s 10.0.0.1", ""), "from any client"),
        (&forward("-i wg0", ""), "from any client"),
        (
            "$T -t nat -I PREROUTING -i eth0 -j RETURN",
            "from any client",
        ),
        (
            "$T -t nat -A OUTPUT -p tcp --dport 81 -j DNAT --to 10.77.9.2",
            "from any client",
        ),
        ("$T -A INPUT -p tcp --dport 25 -j ACCEPT", "are installed"),
        ("$T -P INPUT DROP", "INPUT refuses inbound"),
        (
            "$T -t mangle -A OUTPUT -j CONNMARK --restore-mark",
            "OUTPUT sets marks",
        ),
        (
            "$T -t raw -A OUTPUT -j NOTRACK",
            "changes connection tracking",
        ),
        (&own_rule("output", "meta mark set ct mark"), "sets marks"),
        (&own_rule("input", "ct mark set 1"), "sets marks"),
        (
            &own_rule("prerouting", "notrack accept"),
            "changes connection tracking",
        ),
        (
            &own_rule("forward", "iifname vmap { eth0: drop }"),
            "refuses forwarded",
        ),
        (
            "$T -t nat -A PREROUTING -p tcp --dport 81 -j DNAT --to 10.77.9.2",
            "PREROUTING forwards ports",
        ),
        (
            "$T -A DOCKER-USER -s 10.0.0.1 -j DROP",
            "DOCKER-USER refuses forwarded",
        ),
        (
            "$T -I FORWARD -s 10.0.0.1 -j DROP",
            "FORWARD refuses forwarded",
        ),
        (
            "$T -t nat -A PREROUTING -p tcp --dport 81 -j REDIRECT --to-ports 82",
            "PREROUTING redirects ports",
        ),
        (
            "$T -A OUTPUT -m owner --uid-owner 7 -j DROP",
            "rules for users",
        ),
        (
            &own_rule("output", "meta skuid 7 reject"),
            "rules for users",
        ),
        (
            "echo 1 >/proc/sys/net/ipv4/conf/all/src_valid_mark",
            "src_valid_mark is 1",
        ),
        (
            "$T -t raw -A PREROUTING -p tcp --dport 25 -m comment --comment docker0 -j DROP",
            "sees only port 15008",
        ),
        (
            "$T -t raw -A PREROUTING -i br-ex -d 192.0.2.1 -j DROP",
            "sees only port 15008",
        ),
        (
            &own_rule("ingress device lo", "tcp dport 25 drop"),
            "sees only port 15008",
        ),
        (
            &own_rule("ingress device lo", "tcp dport 25 drop").replace("inet", "netdev"),
            "sees only port 15008",
        ),
        (
            &own_rule("input", "tcp dport 25 drop").replace("inet", "bridge"),
            "sees only port 15008",
        ),
        (
            &resolver_on("127.0.0.1", "https://cp.example:15012"),
            "lists only loopback servers",
        ),
        (
            &resolver_on("127.0.0.1", "https://192.0.2.1:15012"),
            "are installed",
        ),
        (
            &resolver_on("192.0.2.53", "https://cp.example:15012"),
            "are installed",
        ),
        ("$T -P OUTPUT DROP", "refuses outbound"),
        (
            "$T -N OWN; $T -A OUTPUT -j OWN; $T -A OWN -p tcp -j REJECT",
            "refuses outbound",
        ),
    ] {
        for program in ["iptables-nft", "iptables-legacy"] {
            let script = format!(
                "T={program}; ip link set lo up; {DOCKER}; {rules}; {redirect} apply 2>&1 || true"
            );
            let report =
                lab().run_ok(&["exec", HOST, "--", "unshare", "-n", "sh", "-ec", &script])?;
            ensure!(report.contains(expected), "{program}: {rules}: {report}");
            ensure!(
                rules != "true" || !report.contains("warning"),
                "{program}: Docker alone: {report}"
            );
        }
    }
    Ok(())
}
