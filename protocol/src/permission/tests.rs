use proptest::prelude::*;

use super::*;

fn filter(text: &str) -> Filter {
    Filter::parse(text).unwrap()
}

fn group(text: &str) -> GroupFilter {
    match text.split_once(' ') {
        None => GroupFilter { filter: filter(text), queue: None },
        Some((subjects, queue)) => GroupFilter { filter: filter(subjects), queue: Some(filter(queue)) },
    }
}

fn publishing(allow: &[&str], deny: &[&str]) -> Permissions {
    let filters = |list: &[&str]| list.iter().map(|text| filter(text)).collect();
    Permissions::new(Grant {
        publish: PublishGrant { allow: filters(allow), deny: filters(deny) },
        ..Grant::default()
    })
}

fn subscribing(allow: &[&str], deny: &[&str]) -> Permissions {
    let groups = |list: &[&str]| list.iter().map(|text| group(text)).collect();
    Permissions::new(Grant {
        subscribe: SubscribeGrant { allow: groups(allow), deny: groups(deny) },
        ..Grant::default()
    })
}

#[test]
fn an_empty_grant_allows_everything() {
    let all = Permissions::new(Grant::default());

    assert!(all.may_publish(b"a") && all.may_publish(b"a..b") && all.may_publish(b"$JS.ACK.x"));
    assert!(all.may_subscribe(b">", b"") && all.may_subscribe(b"a", b"q"));
    assert!(!all.needs_delivery_check(b">", b"") && !all.denies_delivery(b"a", b""));
}

#[test]
fn a_rule_on_a_stream_holds_for_its_partitions() {
    let long = format!("$JS.API.DIRECT.GET.@.{}", "x".repeat(300));
    for form in [
        "$JS.API.STREAM.DELETE.@",
        "$JS.west.API.CONSUMER.MSG.NEXT.@.c",
        "from.other.CONSUMER.CREATE.@.c~1.pay.x~2",
        "$JS.API.ACCOUNT.STREAM.MOVE.A~1.@",
        "$JS.API.LEVEE.BACKUP.ACCOUNT.A.LEVEE.BACKUP.READ.@",
        "$JS.ACK.@.c.1.2.3.4.5",
        "$JS.ACK.west._.@.c.1.2.3.4.5._",
        "$JS.FC.@.c.x",
        "$JS.FC.west._.@.c.x",
        "$JS.SNAPSHOT.ACK.@.x",
        "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.@.c",
        "$JS.EVENT.METRIC.CONSUMER.ACK.@.c",
        &long,
    ] {
        let rule = form.replace('@', "PAY");
        let names =
            [("PAY~0", true), ("PAY~1023", true), ("PAY~01", false), ("PAY~x", false), ("PAYS~0", false)];
        for (name, is_covered) in names {
            let subject = form.replace('@', name);
            let verdicts = [
                publishing(&[&rule], &[]).may_publish(subject.as_bytes()),
                !publishing(&[], &[&rule]).may_publish(subject.as_bytes()),
                subscribing(&[&rule], &[]).may_subscribe(subject.as_bytes(), b""),
                subscribing(&[], &[&rule]).denies_delivery(subject.as_bytes(), b""),
            ];

            assert_eq!(verdicts, [is_covered; 4], "{subject}");
        }
    }
}

#[test]
fn a_rule_on_one_partition_or_on_an_ordinary_subject_covers_nothing_else() {
    let some = publishing(&["$JS.API.STREAM.INFO.S", "$JS.ACK.T~1.>", "pay.x"], &["$JS.API.STREAM.INFO.S~1"]);
    let subjects = ["$JS.API.STREAM.INFO.S~1", "$JS.ACK.T~0.c", "$JS.ACK.T.c", "pay.x~0"];

    assert_eq!(subjects.map(|subject| some.may_publish(subject.as_bytes())), [false; 4]);
    assert!(some.may_publish(b"$JS.API.STREAM.INFO.S~0") && some.may_publish(b"$JS.ACK.T~1.c"));
}

#[test]
fn a_request_that_changes_all_partitions_names_the_request_for_their_stream() {
    for call in ["$JS.API.STREAM.UPDATE", "from.other.STREAM.UPDATE", "$JS.API.LEVEE.SITE.FENCE"] {
        let (whole, partition) = (format!("{call}.S"), format!("{call}.S~1"));

        assert!(publishing(&[&whole], &[]).may_publish(partition.as_bytes()), "{call}");
        assert_eq!(change_of_whole(partition.as_bytes()), Some(("S~1", whole.into_bytes())));
    }
    assert_eq!(change_of_whole(b"$JS.API.STREAM.PURGE.S~1"), None);
}

#[test]
fn a_wildcard_subscription_to_a_partition_of_a_denied_stream_is_filtered() {
    let some = subscribing(&[], &["$JS.EVENT.ADVISORY.STREAM.*.PAY"]);

    assert!(some.needs_delivery_check(b"*.*.*.*.*.PAY~0", b""));
}

#[test]
fn deny_takes_precedence_over_allow() {
    let some = publishing(&["foo.*", "bar.>"], &["foo.no", "bar.*.no"]);

    for (subject, expected) in [
        ("foo.a", true),
        ("foo.no", false),
        ("foo.a.b", false),
        ("foo", false),
        ("bar.a", true),
        ("bar.a.no", false),
        ("bar.a.no.b", true),
        // Wildcards in a published subject are literal characters.
        ("foo.*", true),
        ("foo.>", true),
        ("foo..x", false),
        ("", false),
    ] {
        assert_eq!(some.may_publish(subject.as_bytes()), expected, "{subject:?}");
    }
    assert!(publishing(&[], &["a.>"]).may_publish(b"a") && !publishing(&[], &["a.>"]).may_publish(b"a.b"));
}

#[test]
fn response_permission_denies_other_publishes_by_default() {
    let answering = |allow: &[&str]| {
        let allow = allow.iter().map(|text| filter(text)).collect();
        let publish = PublishGrant { allow, deny: vec![filter("n")] };
        Permissions::new(Grant { publish, responses: Some(Responses::default()), ..Grant::default() })
    };

    assert!(!answering(&[]).may_publish(b"a"));
    assert!(answering(&["a"]).may_publish(b"a") && !answering(&["a"]).may_publish(b"b"));
    assert!(!answering(&["n"]).may_publish(b"n"));
}

#[test]
fn a_subscription_is_authorized_by_its_whole_filter() {
    let some = subscribing(&["foo.*", "bar.>"], &["foo.no", "bar.x.*"]);

    for (wanted, expected) in [
        ("foo.a", true),
        ("foo.*", true),
        ("foo.no", false),
        ("foo.>", false),
        ("*", false),
        (">", false),
        ("bar.>", true),
        ("bar.*.>", true),
        ("bar.x.*", false),
        ("bar.x.y", false),
        // Wider than the deny entry, but nats-server treats it as matching that entry.
        ("bar.x.>", false),
        ("bar.*.y", true),
        ("bar", false),
        ("foo..a", false),
    ] {
        assert_eq!(some.may_subscribe(wanted.as_bytes(), b""), expected, "{wanted:?}");
    }
}

#[test]
fn groups_that_are_named_for_a_subject_are_the_only_ones() {
    let some = subscribing(&["foo", "foo v1", "bar v1.*", "baz"], &["baz no", "qux"]);

    for (wanted, queue, expected) in [
        ("foo", "", true),
        ("foo", "v1", true),
        ("foo", "v2", false),
        ("bar", "", false),
        ("bar", "v1.a", true),
        ("bar", "v1.*", true),
        ("bar", "v1.>", false),
        ("bar", "v1", false),
        ("baz", "", true),
        ("baz", "any", true),
        ("baz", "no", false),
        ("qux", "any", false),
    ] {
        assert_eq!(some.may_subscribe(wanted.as_bytes(), queue.as_bytes()), expected, "{wanted} {queue:?}");
    }
}

#[test]
fn wider_subscriptions_receive_all_but_denied_subjects() {
    let some = subscribing(&[], &["foo.bar", "x.*", "q q9"]);

    assert!(
        some.needs_delivery_check(b"foo.*", b"")
            && some.needs_delivery_check(b">", b"")
            && some.needs_delivery_check(b"*.y", b"")
    );
    assert!(!some.needs_delivery_check(b"other.>", b"") && !some.needs_delivery_check(b"foo.baz", b""));
    assert!(some.needs_delivery_check(b"q", b"q1") && !some.needs_delivery_check(b"r", b"q1"));
    assert!(some.denies_delivery(b"foo.bar", b"") && some.denies_delivery(b"x.y", b"q1"));
    assert!(some.denies_delivery(b"q", b"q9") && !some.denies_delivery(b"q", b"q1"));
    assert!(!some.denies_delivery(b"q", b"") && !some.denies_delivery(b"foo.baz", b""));
}

#[test]
fn entries_are_shown_as_written() {
    assert_eq!(group("foo.> q.*").to_string(), "foo.> q.*");
    assert_eq!(group("foo").to_string(), "foo");
}

fn any_filter() -> impl Strategy<Value = String> {
    let token = prop::sample::select(vec!["a", "b", "*"]);
    let last = prop::sample::select(vec!["a", "b", "*", ">"]);
    (prop::collection::vec(token, 0..3), last).prop_map(|(mut tokens, last)| {
        tokens.push(last);
        tokens.join(".")
    })
}

fn any_subject() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 1..5).prop_map(|tokens| tokens.join("."))
}

fn any_entry() -> impl Strategy<Value = String> {
    let queue = prop::sample::select(vec!["", " q", " r.*", " *"]);
    (any_filter(), queue).prop_map(|(filter, queue)| filter + queue)
}

fn any_queue() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["", "q", "r.x", "s"])
}

/// All combinations of one to three tokens.
fn up_to_three(tokens: &[&str], last: &[&str]) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    let mut begun = vec![String::new()];
    for _ in 0..3 {
        all.extend(begun.iter().flat_map(|begun| last.iter().map(move |last| format!("{begun}{last}"))));
        begun = begun
            .iter()
            .flat_map(|begun| tokens.iter().map(move |token| format!("{begun}{token}.")))
            .collect();
    }
    all
}

fn texts(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

proptest! {
    #[test]
    fn publish_permission_follows_the_allow_and_deny_lists(
        allow in prop::collection::vec(any_filter(), 0..4),
        deny in prop::collection::vec(any_filter(), 0..4),
        subject in any_subject(),
    ) {
        let listed = |list: &[String]| list.iter().any(|text| filter(text).matches(subject.as_bytes()));
        let expected = (allow.is_empty() || listed(&allow)) && !listed(&deny);

        let some = publishing(&texts(&allow), &texts(&deny));

        prop_assert_eq!(some.may_publish(subject.as_bytes()), expected);
    }

    /// For any subscription, every delivered subject is allowed and none is denied.
    #[test]
    fn no_unauthorized_subject_is_delivered(
        allow in prop::collection::vec(any_entry(), 0..4),
        deny in prop::collection::vec(any_entry(), 0..4),
        queue in any_queue(),
    ) {
        let some = subscribing(&texts(&allow), &texts(&deny));
        let queue = queue.as_bytes();
        let entries = |list: &[String]| list.iter().map(|text| group(text)).collect::<Vec<_>>();
        let (allow, deny) = (entries(&allow), entries(&deny));
        let is_in = |list: &[GroupFilter], subject: &[u8]| {
            list.iter().any(|entry| {
                entry.filter.matches(subject) && (entry.queue.is_none() || entry.matches_queue(queue))
            })
        };
        for wanted in up_to_three(&["a", "b", "*"], &["a", "b", "*", ">"]) {
            let wanted = wanted.as_bytes();
            if !some.may_subscribe(wanted, queue) {
                continue;
            }
            let narrows = some.needs_delivery_check(wanted, queue);
            for subject in up_to_three(&["a", "b", "c"], &["a", "b", "c"]) {
                let subject = subject.as_bytes();
                let is_heard = subject::matches(wanted, subject)
                    && !(narrows && some.denies_delivery(subject, queue));
                prop_assert!(!is_heard || allow.is_empty() || is_in(&allow, subject));
                prop_assert!(!is_heard || !is_in(&deny, subject));
            }
        }
    }

    #[test]
    fn a_subscription_that_may_be_made_is_within_one_entry(
        allow in prop::collection::vec(any_entry(), 1..5),
        wanted in any_filter(),
        queue in any_queue(),
    ) {
        let some = subscribing(&texts(&allow), &[]);
        let within: Vec<GroupFilter> = allow
            .iter()
            .map(|text| group(text))
            .filter(|entry| filter(&wanted).is_subset_of(&entry.filter))
            .collect();
        let has_groups = within.iter().any(|entry| entry.queue.is_some());
        let expected = within.iter().any(|entry| {
            if has_groups && !queue.is_empty() {
                entry.matches_queue(queue.as_bytes())
            } else {
                entry.queue.is_none()
            }
        });

        prop_assert_eq!(some.may_subscribe(wanted.as_bytes(), queue.as_bytes()), expected);
    }
}

#[test]
fn a_deny_entry_with_the_own_domain_also_denies_the_form_without_it() {
    let added = |rule: &str| {
        let mut grant = PublishGrant { allow: Vec::new(), deny: vec![filter(rule)] };
        grant.deny_without_domain("hub");
        grant.deny[1..].iter().map(Filter::as_str).collect::<Vec<_>>().join(" ")
    };

    assert_eq!(added("$JS.hub.API.STREAM.DELETE.>"), "$JS.API.STREAM.DELETE.>");
    assert_eq!(added("$JS.hub.API.$KV.B.>"), "$KV.B.>");
    assert_eq!(["$JS.hub.>", "$JS.hub.API.>"].map(added), ["$JS.API.> $KV.> $OBJ.>"; 2]);
    assert_eq!(["$JS.*.API.>", "$JS.hub2.API.>", "hub"].map(added), [""; 3]);
}
