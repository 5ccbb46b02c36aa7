//! The claims about readers again, for each kind of stream and each way in. Each holds, or ends with a refusal that the manual's
//! page on streams lists. `tests/kafka/test_matrix.py` has the cases with messages in several partitions, and with aborts.

use anyhow::{Result, ensure};
use futures::future::LocalBoxFuture;
use levee_tests::program::Program;
use levee_tests::skip;

use crate::fixture::Ground;
use crate::variant::{Kind, Way};

/// Where a claim is refused, and words of that refusal.
struct Refusal(fn(Kind, Way) -> bool, &'static str);

const PARTITIONS: Refusal = Refusal(|kind, _| kind == Kind::Partitioned, "~0");
const TRANSACTIONS: Refusal = Refusal(|_, way| way == Way::Transaction, "transactions");

/// Boxed, so that the runtime is compiled once for all cases.
type Claim = fn(&Ground) -> LocalBoxFuture<'_, Result<()>>;

#[tokio::main(flavor = "current_thread")]
async fn check(claim: Claim, kind: Kind, way: Way, refusals: &[Refusal]) -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("the matrix", "partitions and the Kafka port are Levee's own");
        return Ok(());
    }
    let ground = Ground::varied(kind, way).await?;
    let outcome = claim(&ground).await;
    let Some(Refusal(_, words)) = refusals.iter().find(|refusal| refusal.0(kind, way)) else {
        return outcome;
    };
    let outcome = format!("{outcome:?}");
    ensure!(outcome.contains(*words), "expected a refusal with {words:?}: {outcome}");
    Ok(())
}

macro_rules! matrix {
    (@on $module:ident $kind:ident $way:ident $($area:ident { $($claim:ident $(unless $refusal:ident)?,)+ })+) => {
        mod $module {
            $(mod $area {
                $(#[test]
                fn $claim() -> anyhow::Result<()> {
                    let (kind, way) = (crate::variant::Kind::$kind, crate::variant::Way::$way);
                    let refusals = [$(crate::matrix::$refusal)?];
                    crate::matrix::check(|ground| Box::pin(crate::$area::$claim(ground)), kind, way, &refusals)
                })+
            })+
        }
    };
    ($($claims:tt)+) => {
        matrix!(@on plain_kafka Plain Kafka $($claims)+);
        matrix!(@on plain_transaction Plain Transaction $($claims)+);
        matrix!(@on partitioned_nats Partitioned Nats $($claims)+);
        matrix!(@on partitioned_kafka Partitioned Kafka $($claims)+);
        matrix!(@on partitioned_transaction Partitioned Transaction $($claims)+);
    };
}

matrix! {
    consumers {
        consumers_are_created_listed_changed_and_deleted,
        only_a_subscription_to_the_deliver_subject_starts_a_push_consumer,
        a_message_that_matches_two_filters_is_delivered_and_sourced_once,
        a_pull_after_the_response_to_a_delete_has_no_responders,
        a_consumer_of_another_kind_under_the_same_name_is_refused,
        an_unused_ephemeral_consumer_is_deleted,
        num_pending_is_exact_with_filters_deletes_and_deliveries unless PARTITIONS,
    }
    pull {
        a_durable_consumer_resumes_at_its_position,
        a_fetch_returns_available_messages_and_waits_for_the_rest,
        no_wait_on_an_empty_stream_ends_at_once,
        max_bytes_bounds_a_batch,
        heartbeats_arrive_while_there_are_no_messages,
        filters_deliver_only_matching_messages,
        two_clients_share_one_consumer_without_duplicates,
        a_deleted_consumer_ends_its_waiting_requests,
    }
    acks {
        explicit_acks_settle_one_message_each,
        ack_all_settles_everything_before unless PARTITIONS,
        ack_none_needs_no_ack,
        an_unacked_message_is_redelivered_with_its_delivery_count,
        a_nak_redelivers_after_its_delay,
        in_progress_prevents_redelivery,
        a_terminated_message_is_never_redelivered,
        max_deliver_ends_redelivery_with_an_advisory,
        max_ack_pending_holds_deliveries_back,
        a_confirmed_ack_is_seen_in_the_next_info,
    }
    quiescence {
        unacked_messages_are_redelivered_to_a_waiting_request,
        exceeding_max_deliver_is_reported_in_time,
        a_waiting_request_gets_matching_messages_and_expires_in_time,
        a_waiting_request_is_served_when_a_pause_ends,
        a_push_consumer_resumes_for_new_subscribers_and_messages,
    }
    dead_letters {
        a_message_that_failed_for_the_last_time_is_stored_once_and_then_settled,
        a_terminated_message_leaves_a_work_queue_as_a_dead_letter unless TRANSACTIONS,
        a_dead_letter_waits_for_its_stream_and_blocks_nothing unless TRANSACTIONS,
        dead_letters_are_redriven_to_their_origin,
        a_dead_letter_stays_while_its_stream_would_not_keep_the_message unless TRANSACTIONS,
        a_dead_letter_is_redriven_only_to_its_own_stream,
        a_nak_with_a_delay_frees_its_slot,
    }
    replay {
        replay_begins_at_a_sequence unless PARTITIONS,
        replay_begins_at_a_time unless PARTITIONS,
        replay_begins_with_the_last_the_new_or_the_last_of_each_subject unless PARTITIONS,
    }
    ordered {
        an_ordered_pull_consumer_gives_everything_in_order unless PARTITIONS,
        an_ordered_push_consumer_gives_everything_in_order_and_then_what_is_new unless PARTITIONS,
        a_push_consumer_delivers_to_its_subject_and_to_one_of_its_queue_group,
    }
    ordering {
        consumer_requests_see_earlier_acks,
    }
    priority {
        a_request_with_a_threshold_gets_only_the_overflow unless PARTITIONS,
    }
    mirrors {
        sources_are_added_and_removed_without_duplicates,
        a_full_stream_resumes_sourcing_when_it_has_capacity,
    }
}
