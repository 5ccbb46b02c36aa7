//! `/routez`: links to other nodes.

use levee_config::format_duration;
use levee_reports::routez::{Route, Routez};

use super::subsz::{self, Listing};
use super::{InvalidParameter, MonitoringSource, Parameters, uptime};

/// `subs` adds the interest that each node has announced.
pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<Routez, InvalidParameter> {
    let (server, listing) = (source.server(), Listing::of(parameters)?);
    let mut by_route = subsz::by_connection(if listing == Listing::None {
        Vec::new()
    } else {
        source.route_subscriptions()
    });
    let mut routes = source.routes();
    routes.sort_by_key(|route| route.rid);
    let routes = routes.into_iter().map(|route| {
        let (subscriptions_list, subscriptions_list_detail) =
            listing.lists(by_route.remove(&route.rid).unwrap_or_default());
        Route {
            rid: route.rid,
            remote_id: route.remote_id,
            remote_name: route.remote_name,
            did_solicit: route.did_solicit,
            is_configured: route.is_configured,
            ip: route.ip,
            port: route.port,
            start: route.start,
            last_activity: route.last_activity,
            uptime: uptime(route.start, server.now),
            idle: uptime(route.last_activity, server.now),
            pending_size: route.pending_bytes,
            in_msgs: route.in_msgs,
            out_msgs: route.out_msgs,
            in_bytes: route.in_bytes,
            out_bytes: route.out_bytes,
            subscriptions: route.subscriptions,
            rtt: route.rtt.map(format_duration),
            subscriptions_list,
            subscriptions_list_detail,
        }
    });
    let routes: Vec<Route> = routes.collect();
    Ok(Routez {
        server_id: server.id,
        server_name: server.name,
        now: server.now,
        num_routes: routes.len(),
        routes,
    })
}
