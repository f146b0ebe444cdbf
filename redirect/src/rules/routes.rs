// SPDX-License-Identifier: Apache-2.0
//! Policy routing for marked replies: the ip rule and its local route, in the calling thread's network namespace.
//! Blocking. Each address family is handled separately, so that a missing one does not block the other.

use std::io;

use futures_util::TryStreamExt as _;
use netlink_packet_core::{ErrorMessage, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{LinkFlags, LinkHeader};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::rules::model::Family;
use crate::rules::plan::Routing;

#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    #[error("{operation} ({family}): {cause}")]
    Netlink {
        operation: &'static str,
        family: Family,
        cause: rtnetlink::Error,
    },
    #[error("routing: {0}")]
    Socket(io::Error),
}

/// Ensures that every rule and route exists. Skips a family that the kernel or the namespace lacks.
pub fn apply(routing: &[Routing]) -> Result<SyncOutcome, RouteError> {
    with_rtnetlink(async |handle| {
        let mut changed = SyncOutcome::Unchanged;
        for routing in routing {
            match apply_family(&handle, *routing).await {
                Ok(SyncOutcome::Changed) => changed = SyncOutcome::Changed,
                Ok(SyncOutcome::Unchanged) => {}
                Err(error) if routing.family == Family::V6 && error.is_absent_family() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(changed)
    })
}

/// Removes the rules and the routes, if they exist.
pub fn remove(routing: &[Routing]) -> Result<(), RouteError> {
    with_rtnetlink(async |handle| {
        for routing in routing {
            match remove_family(&handle, *routing).await {
                Err(error) if routing.family == Family::V6 && error.is_absent_family() => {}
                other => other?,
            }
        }
        Ok(())
    })
}

/// Like [`apply`], but only where the rule exists, so it only adds routes.
pub fn apply_if_selected(routing: &[Routing]) -> Result<(), RouteError> {
    with_rtnetlink(async |handle| {
        for routing in routing {
            match find_rules(&handle, *routing).await {
                Ok(rules) if rules.is_empty() => {}
                Ok(_) => _ = apply_family(&handle, *routing).await?,
                Err(error) if error.is_absent_family() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    })
}

/// What other programs have set up that would interfere with a [`Routing`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteConflict {
    #[error("the {family} routing table {table} has other routes")]
    Table { family: Family, table: u32 },
    #[error(
        "the {family} routing rule with priority {priority} selects the packet mark {mark:#x}, which the mesh uses"
    )]
    Mark {
        family: Family,
        priority: u32,
        mark: u32,
    },
}

/// Finds other routes in the table, and other rules that select packets with one of these marks.
pub fn conflicts(routing: &[Routing], marks: &[u32]) -> Result<Vec<RouteConflict>, RouteError> {
    with_rtnetlink(async |handle| {
        let mut found = Vec::new();
        for routing in routing {
            match family_conflicts(&handle, *routing, marks).await {
                Err(error) if error.is_absent_family() => {}
                conflicts => found.extend(conflicts?),
            }
        }
        Ok(found)
    })
}

async fn family_conflicts(
    handle: &Handle,
    routing: Routing,
    marks: &[u32],
) -> Result<Vec<RouteConflict>, RouteError> {
    let Routing { family, table, .. } = routing;
    let mut found = Vec::new();
    if !table_routes(handle, routing)
        .await?
        .iter()
        .all(is_local_default)
    {
        found.push(RouteConflict::Table { family, table });
    }

    for rule in all_rules(handle, family).await? {
        let (mut priority, mut value, mut mask) = (0, None, u32::MAX);
        for attribute in &rule.attributes {
            match attribute {
                RuleAttribute::Priority(number) => priority = *number,
                RuleAttribute::FwMark(number) => value = Some(*number),
                RuleAttribute::FwMask(number) => mask = *number,
                _ => {}
            }
        }
        // An inverted rule, as a VPN has, treats our packets like unmarked ones.
        let is_ours = (value, mask) == (Some(routing.mark), routing.mask);
        if is_ours || rule.header.flags.contains(RuleFlags::Invert) {
            continue;
        }
        let selected = marks.iter().find(|mark| Some(**mark & mask) == value);
        found.extend(selected.map(|&mark| RouteConflict::Mark {
            family,
            priority,
            mark,
        }));
    }
    Ok(found)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncOutcome {
    Changed,
    Unchanged,
}

impl RouteError {
    /// IPv6 is compiled out or switched off (also on the loopback alone).
    fn is_absent_family(&self) -> bool {
        let Self::Netlink {
            cause: rtnetlink::Error::NetlinkError(ErrorMessage { code, .. }),
            ..
        } = self
        else {
            return false;
        };
        matches!(
            -code,
            libc::EAFNOSUPPORT | libc::EOPNOTSUPP | libc::EACCES | libc::ENODEV
        )
    }
}

async fn apply_family(handle: &Handle, routing: Routing) -> Result<SyncOutcome, RouteError> {
    let mut changed = SyncOutcome::Unchanged;
    // Add the route first, so that the rule never points to an empty table.
    if find_routes(handle, routing).await?.is_empty() {
        let route = local_route(routing, loopback_index(handle).await?);
        handle
            .route()
            .replace(route)
            .execute()
            .await
            .map_err(netlink_error("adding the local route", routing.family))?;
        changed = SyncOutcome::Changed;
    }
    if find_rules(handle, routing).await?.is_empty() {
        // Do not add exclusively: the kernel would treat a rule with further conditions as a duplicate.
        let request = handle
            .rule()
            .add(rule(routing))
            .set_flags(NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE);
        request.execute().await.map_err(netlink_error(
            "adding the rule for marked replies",
            routing.family,
        ))?;
        changed = SyncOutcome::Changed;
    }
    if routing.covers_bound_sockets && add_interface_routes(handle, routing).await? {
        changed = SyncOutcome::Changed;
    }
    Ok(changed)
}

/// Returns whether one was missing. Their metrics are above that of the loopback's route, which all other sockets use.
async fn add_interface_routes(handle: &Handle, routing: Routing) -> Result<bool, RouteError> {
    const FIRST_METRIC: u32 = 2048;
    let routes = find_routes(handle, routing).await?;
    let links = netlink_dump::collect(|| handle.link().dump().execute()).await;
    let links = links.map_err(netlink_error("reading interfaces", routing.family))?;

    let mut has_added = false;
    for LinkHeader { index, flags, .. } in links.into_iter().map(|link| link.header) {
        let has_route = routes
            .iter()
            .any(|route| route.attributes.contains(&RouteAttribute::Oif(index)));
        if has_route || flags.contains(LinkFlags::Loopback) || !flags.contains(LinkFlags::Up) {
            continue;
        }
        let mut route = local_route(routing, index);
        route
            .attributes
            .push(RouteAttribute::Priority(FIRST_METRIC.saturating_add(index)));
        let added = handle.route().replace(route).execute().await;
        match added.map_err(netlink_error(
            "adding an interface's local route",
            routing.family,
        )) {
            Ok(()) => has_added = true,
            Err(error) if error.is_absent_family() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(has_added)
}

async fn remove_family(handle: &Handle, routing: Routing) -> Result<(), RouteError> {
    for rule in find_rules(handle, routing).await? {
        handle
            .rule()
            .del(rule)
            .execute()
            .await
            .map_err(netlink_error("removing the rule", routing.family))?;
    }
    for route in find_routes(handle, routing).await? {
        handle
            .route()
            .del(route)
            .execute()
            .await
            .map_err(netlink_error("removing the local route", routing.family))?;
    }
    Ok(())
}

async fn find_rules(handle: &Handle, routing: Routing) -> Result<Vec<RuleMessage>, RouteError> {
    let mut rules = all_rules(handle, routing.family).await?;
    rules.retain(|rule| {
        let has = |attribute: &RuleAttribute| rule.attributes.contains(attribute);
        has(&RuleAttribute::Priority(routing.priority))
            && has(&RuleAttribute::FwMark(routing.mark))
            && has(&RuleAttribute::FwMask(routing.mask))
            && rule_table(rule) == routing.table
            && has_no_other_condition(rule)
    });
    Ok(rules)
}

async fn all_rules(handle: &Handle, family: Family) -> Result<Vec<RuleMessage>, RouteError> {
    netlink_dump::collect(|| {
        handle
            .rule()
            .dump()
            .match_family(address_family(family))
            .execute()
    })
    .await
    .map_err(netlink_error("reading rules", family))
}

/// A rule with further conditions is not ours, and does not cover all marked packets.
fn has_no_other_condition(rule: &RuleMessage) -> bool {
    let header = &rule.header;
    let harmless = |attribute: &RuleAttribute| match attribute {
        RuleAttribute::Priority(_)
        | RuleAttribute::FwMark(_)
        | RuleAttribute::FwMask(_)
        | RuleAttribute::Table(_)
        | RuleAttribute::Protocol(_)
        | RuleAttribute::SuppressPrefixLen(u32::MAX)
        | RuleAttribute::SuppressIfGroup(u32::MAX) => true,
        // Attributes unknown to the library either repeat the header or add no condition.
        RuleAttribute::Other(_) => true,
        _ => false,
    };
    header.action == RuleAction::ToTable
        && !header.flags.contains(RuleFlags::Invert)
        && (header.src_len, header.dst_len, header.tos) == (0, 0, 0)
        && rule.attributes.iter().all(harmless)
}

async fn find_routes(handle: &Handle, routing: Routing) -> Result<Vec<RouteMessage>, RouteError> {
    let mut routes = table_routes(handle, routing).await?;
    routes.retain(is_local_default);
    Ok(routes)
}

fn is_local_default(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Local && route.header.destination_prefix_length == 0
}

async fn table_routes(handle: &Handle, routing: Routing) -> Result<Vec<RouteMessage>, RouteError> {
    let request = handle
        .route()
        .dump()
        .match_family(address_family(routing.family))
        .match_table(routing.table);
    netlink_dump::collect(|| request.clone().execute())
        .await
        .map_err(netlink_error("reading routes", routing.family))
}

fn rule(routing: Routing) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(routing.family);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(routing.priority),
        RuleAttribute::FwMark(routing.mark),
        RuleAttribute::FwMask(routing.mask),
        RuleAttribute::Table(routing.table),
    ];
    message
}

fn local_route(routing: Routing, interface: u32) -> RouteMessage {
    let mut message = match routing.family {
        Family::V4 => RouteMessageBuilder::<std::net::Ipv4Addr>::new_static()
            .output_interface(interface)
            .build(),
        Family::V6 => RouteMessageBuilder::<std::net::Ipv6Addr>::new_static()
            .output_interface(interface)
            .build(),
    };
    message.header.kind = RouteType::Local;
    message.header.scope = RouteScope::Host;
    message.header.table = 0;
    message
        .attributes
        .retain(|attribute| !matches!(attribute, RouteAttribute::Table(_)));
    message
        .attributes
        .push(RouteAttribute::Table(routing.table));
    message
}

fn rule_table(rule: &RuleMessage) -> u32 {
    let explicit = rule
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Table(table) => Some(*table),
            _ => None,
        });
    explicit.unwrap_or_else(|| rule.header.table.into())
}

async fn loopback_index(handle: &Handle) -> Result<u32, RouteError> {
    let mut links = handle.link().dump().match_name("lo").execute();
    let link = links
        .try_next()
        .await
        .map_err(netlink_error("finding the loopback interface", Family::V4))?;
    link.map(|link| link.header.index).ok_or_else(|| {
        RouteError::Socket(io::Error::new(
            io::ErrorKind::NotFound,
            "no loopback interface",
        ))
    })
}

fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

fn netlink_error(
    operation: &'static str,
    family: Family,
) -> impl Fn(rtnetlink::Error) -> RouteError {
    move |cause| RouteError::Netlink {
        operation,
        family,
        cause,
    }
}

/// Runs rtnetlink requests on a dedicated runtime, because sockets belong to the namespace of the thread that opens
/// them.
pub(crate) fn with_rtnetlink<T>(
    requests: impl AsyncFnOnce(Handle) -> Result<T, RouteError>,
) -> Result<T, RouteError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(RouteError::Socket)?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(RouteError::Socket)?;
        let connection = tokio::spawn(connection);
        let result = requests(handle).await;
        connection.abort();
        result
    })
}
