use std::time::Duration;

use super::announcement::Announcement;
use super::interest::{ClusterInterest, TooMuchInterest};
use super::*;
use crate::outbound::Outbound;
use crate::{ClientInfo, MessageRef, Subscriber, Subscription};

/// The connection of cluster `east` to another cluster.
fn link(cid: u64, name: &str) -> Arc<Subscriber> {
    let local = LocalCluster::new("east", "N1", AccountName::system(), Arc::default());
    let client = ClientInfo::unnamed(cid, ([127, 0, 0, 1], 1).into());
    Subscriber::for_leaf(client, Arc::new(Outbound::without_socket(1 << 20)), local.end(name, true))
}

fn sent(link: &Subscriber) -> String {
    String::from_utf8(link.outbound.take_queued().concat()).unwrap()
}

fn publish(router: &Arc<Router>, subject: &str) {
    router.publish_one(
        &AccountName::global(),
        MessageRef { subject: subject.as_bytes(), ..MessageRef::default() },
    );
}

#[test]
fn a_queue_group_and_a_stream_are_served_by_the_nearest_cluster() {
    let (router, links) = (Router::new(), [link(1, "north"), link(2, "west")]);
    let _interests = links.each_ref().map(|link| {
        let interest = ClusterInterest::new(&router, link);
        interest.add(&AccountName::global(), b"a", b"workers").unwrap();
        interest.add(&AccountName::global(), b"*", SERVICE_QUEUE).unwrap();
        interest
    });

    for (nearest, round_trips) in [(0, [10, 90]), (1, [90, 10])] {
        for (link, nanos) in links.iter().zip(round_trips) {
            link.cluster().unwrap().set_round_trip(&router, nanos);
        }
        publish(&router, "a");

        assert_eq!(sent(&links[nearest]), "RMSG $G a | _levee_streams workers 0\r\n\r\n");
        assert_eq!(sent(&links[1 - nearest]), "");
    }
}

#[test]
fn the_node_itself_sends_no_api_request_and_nothing_local() {
    let (router, west) = (Router::new(), link(1, "west"));
    let interest = ClusterInterest::new(&router, &west);
    interest.add(&AccountName::global(), b">", b"").unwrap();

    for subject in
        ["$JS.west.API.STREAM.DELETE.S", "$JS.API.INFO", "$KV.b.k", "$NRG.V.x", "_GR_.aaaaaa.bbbbbb.c"]
    {
        publish(&router, subject);
    }
    publish(&router, "$JS.EVENT.x");

    assert_eq!(sent(&west), "RMSG $G $JS.EVENT.x 0\r\n\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_response_takes_the_return_path_until_the_interest_arrives_or_time_is_up() {
    let (router, west, account) = (Router::new(), link(1, "west"), AccountName::global());
    let interest = ClusterInterest::new(&router, &west);
    for inbox in [b"_INBOX.a", b"_INBOX.b"] {
        interest.expect_response(&account, inbox, b"_GR_.aaaaaa.bbbbbb.");
    }

    publish(&router, "_INBOX.a");
    interest.add(&account, b"_INBOX.a", b"").unwrap();
    publish(&router, "_INBOX.a");
    tokio::time::advance(replies::RECENT + Duration::from_millis(1)).await;
    interest.expire();
    publish(&router, "_INBOX.b");

    assert_eq!(sent(&west), "RMSG $G _GR_.aaaaaa.bbbbbb._INBOX.a 0\r\n\r\nRMSG $G _INBOX.a 0\r\n\r\n");
    assert!(router.has_interest(&account, b"_INBOX.a"));
    interest.close();
    assert!(router.account(&account).is_empty());
}

#[test]
fn an_account_with_too_much_interest_gets_all_messages_and_only_many_close_the_connection() {
    let (router, west) = (Router::new(), link(1, "west"));
    let interest = ClusterInterest::new(&router, &west);
    let fill = |account: &AccountName| {
        (0..100).try_for_each(|at| interest.add(account, format!("a.{at}").as_bytes(), b""))
    };

    fill(&AccountName::global()).unwrap();
    publish(&router, "a.99");

    assert_eq!(sent(&west), "RMSG $G a.99 0\r\n\r\n");
    assert!(interest.views(false)[0].has_overflowed && interest.views(false)[0].subscriptions < 20);
    let others = ["A", "B", "C", "D"].map(|name| AccountName::parse(name).unwrap());
    assert_eq!(others.iter().try_for_each(fill), Err(TooMuchInterest));
}

#[test]
fn interest_is_announced_once_and_without_that_of_other_clusters_or_false_services() {
    let (router, account) = (Router::new(), AccountName::global());
    let (table, inbound) = (router.account(&account), link(1, "west"));
    let north = ClusterInterest::new(&router, &link(2, "north"));
    north.add(&account, b"northern", b"").unwrap();
    let mut announcement = Announcement::new(&router, &inbound);
    while announcement.attach_next() {}
    let brackets = sent(&inbound);

    let members = [&b"q"[..], b"q", SERVICE_QUEUE].map(|queue| {
        let member = Subscription::new(&table, b"a", queue, b"1", Subscriber::for_test(3, 1 << 20), None);
        router.subscribe(&member);
        member
    });
    members.iter().for_each(|member| router.unsubscribe(member));

    let bracket = |command| {
        format!(
            "INFO {{\"gateway\":\"east\",\"gateway_cmd\":{command},\"gateway_cmd_payload\":\"JEc=\"}}\r\n"
        )
    };
    assert_eq!(brackets, bracket(2) + &bracket(3));
    assert_eq!(sent(&inbound), "RS+ $G a q 1\r\nRS- $G a q\r\n");
}
