//! The JetStream API and core NATS through async-nats.
//!
//! Every claim is tested against one node and against three, where its client is connected to a node that
//! does not lead the stream in question. A claim is an `async fn` that takes a [`fixture::Ground`]; the list
//! below generates two tests from each.

mod acks;
mod clients;
mod config_keys;
mod consumers;
mod core;
mod dead_letters;
mod expiry;
mod features;
mod fixture;
mod floods;
mod help;
mod keyed;
mod kv;
mod large_gets;
mod matrix;
mod mirrors;
mod objects;
mod ordered;
mod ordering;
mod priority;
mod publish;
mod pull;
mod quiescence;
mod reads;
mod redrive;
mod reload;
mod replay;
mod snapshots;
mod streams;
mod tls;
mod variant;
mod websocket;

/// Generates a test for each claim and each cluster size.
macro_rules! claims {
    ($($area:ident { $($claim:ident),+ $(,)? })+) => {
        claims!(@on one one $($area { $($claim),+ })+);
        claims!(@on three three $($area { $($claim),+ })+);
    };
    (@on $module:ident $nodes:ident $($area:ident { $($claim:ident),+ })+) => {
        mod $module {
            $(mod $area {
                $(#[tokio::test]
                async fn $claim() -> anyhow::Result<()> {
                    let ground = crate::fixture::Ground::$nodes().await?;
                    crate::$area::$claim(&ground).await
                })+
            })+
        }
    };
}

claims! {
    streams {
        a_stream_is_created_found_changed_and_deleted,
        creating_the_same_stream_again_is_fine_and_another_of_its_name_is_refused,
        limits_remove_the_oldest_or_refuse_the_newest,
        a_limit_per_subject_keeps_the_newest_of_each_subject,
        messages_expire_at_max_age,
        a_purge_removes_what_it_names_and_counts_it,
        a_request_without_a_reply_subject_is_executed,
        a_deleted_message_is_gone_and_its_neighbors_stay,
        a_memory_stream_stores_and_returns_messages,
        subjects_of_streams_do_not_overlap,
        streams_are_listed_and_found_by_subject,
        account_info_counts_streams_and_consumers,
    }
    publish {
        acks_count_up_and_name_the_stream,
        a_repeated_msg_id_is_acked_with_the_first_sequence_and_stored_once,
        a_msg_id_may_be_reused_after_the_duplicate_window,
        a_wrong_expected_sequence_is_refused_and_stores_nothing,
        a_wrong_expected_subject_sequence_is_refused,
        a_wrong_expected_msg_id_or_stream_is_refused,
        many_publishes_in_flight_are_acked_in_order,
        a_message_above_the_size_limit_of_its_stream_is_refused,
        headers_and_empty_payloads_are_kept,
    }
    expiry {
        a_message_expires_at_its_ttl_and_one_without_a_ttl_stays,
        a_ttl_must_be_allowed_and_valid,
        writes_and_counts_agree_with_a_get_that_misses_an_expired_key,
        a_message_that_never_expires_outlives_the_age_of_the_stream,
        a_marker_replaces_the_expired_last_message_of_a_subject,
        a_key_with_a_time_to_live_expires_and_a_watcher_sees_it,
        no_read_returns_a_message_after_its_time_to_live,
    }
    features {
        a_counter_adds_up,
        a_scheduled_message_and_the_schedule_of_its_target_do_not_end_each_other,
        many_clients_add_to_one_counter,
        an_invalid_increment_is_refused,
        a_batch_is_stored_when_it_is_committed,
        a_batch_that_breaks_a_rule_stores_nothing,
        a_schedule_publishes_repeatedly_until_it_is_ended,
        a_one_time_schedule_publishes_once_and_is_removed,
        subjects_are_rewritten_before_messages_are_stored,
        stored_messages_are_republished,
        a_republished_copy_is_stored_when_the_original_is_acknowledged,
        streams_that_publish_into_each_other_answer_at_once,
        consumer_limits_apply_to_existing_consumers,
        a_fast_batch_is_acked_periodically_and_at_its_end,
        a_fast_batch_that_allows_no_gaps_ends_at_the_first_refusal,
        api_requests_are_audited,
    }
    mirrors {
        a_mirror_has_the_sequences_times_and_gaps_of_its_origin,
        many_messages_reach_a_mirror_in_order,
        a_mirror_waits_for_an_origin_that_is_not_there_yet,
        a_mirror_filters_and_transforms_subjects,
        a_mirror_becomes_a_stream_of_its_own,
        a_mirror_can_switch_to_sourcing_its_origin,
        a_mirror_answers_no_direct_gets_for_a_deleted_origin,
        sourced_messages_name_their_origin,
        sources_are_added_and_removed_without_duplicates,
        a_recreated_source_is_read_from_its_beginning,
        a_full_stream_resumes_sourcing_when_it_has_capacity,
        a_bounded_queue_is_refilled_as_its_worker_acks,
        an_origin_keeps_messages_until_its_readers_have_them,
        an_origin_keeps_unread_messages_when_either_side_is_reconfigured,
        counters_are_aggregated_from_sources,
        leaders_may_move_on_both_sides,
        a_work_queue_is_moved_through_a_user_created_consumer,
        a_mirror_reads_what_its_consumer_delivers,
        a_source_requires_a_consumer_that_is_acked_by_flow_control,
        a_copy_resumes_when_its_consumer_is_reset_or_recreated,
    }
    snapshots {
        a_stream_is_restored_from_its_archive,
        a_mirror_and_a_sourcing_stream_resume_where_their_archives_end,
        a_restore_can_be_requested_again_before_its_first_chunk,
        a_stream_is_restored_with_a_changed_configuration,
        a_bad_archive_is_refused_and_leaves_nothing_behind,
        a_stream_is_invisible_until_it_is_restored,
        a_snapshot_respects_its_window_and_reports_why_it_ends,
        keys_that_are_overwritten_meanwhile_are_archived_as_they_were,
    }
    redrive {
        an_interrupted_redrive_resumes,
        a_dead_letter_that_no_longer_fits_does_not_hold_up_the_others,
    }
    reads {
        messages_are_read_by_sequence_and_by_subject,
        up_to_time_excludes_a_message_of_exactly_that_time,
        direct_get_gives_the_same_as_the_leader,
        the_last_of_each_subject_is_read_as_of_an_earlier_sequence,
    }
    consumers {
        consumers_are_created_listed_changed_and_deleted,
        only_a_subscription_to_the_deliver_subject_starts_a_push_consumer,
        a_message_that_matches_two_filters_is_delivered_and_sourced_once,
        a_pull_after_the_response_to_a_delete_has_no_responders,
        a_consumer_of_another_kind_under_the_same_name_is_refused,
        an_unused_ephemeral_consumer_is_deleted,
        a_quiesced_ephemeral_consumer_is_deleted_only_when_unused,
        num_pending_is_exact_with_filters_deletes_and_deliveries,
        many_wildcard_filters_are_counted_over_a_long_stream,
        a_pull_consumer_without_acks_inherits_max_ack_pending,
        a_name_with_a_unicode_space_is_accepted_or_refused_as_invalid,
    }
    pull {
        a_durable_consumer_resumes_at_its_position,
        a_fetch_returns_available_messages_and_waits_for_the_rest,
        no_wait_on_an_empty_stream_ends_at_once,
        max_bytes_bounds_a_batch,
        heartbeats_arrive_while_there_are_no_messages,
        filters_deliver_only_matching_messages,
        a_filtered_work_queue_is_emptied_while_it_is_filled,
        two_clients_share_one_consumer_without_duplicates,
        a_deleted_consumer_ends_its_waiting_requests,
    }
    floods {
        requests_beyond_max_waiting_are_refused,
        malformed_requests_are_answered_and_block_no_client,
        acks_of_undelivered_messages_change_nothing,
        a_disconnect_during_a_waiting_request_loses_no_message,
        a_thousand_requests_of_disconnected_clients_block_no_client,
    }
    quiescence {
        unacked_messages_are_redelivered_to_a_waiting_request,
        exceeding_max_deliver_is_reported_in_time,
        a_waiting_request_gets_matching_messages_and_expires_in_time,
        a_removed_message_frees_its_slot_for_the_next,
        a_waiting_request_is_served_when_a_pause_ends,
        a_push_consumer_resumes_for_new_subscribers_and_messages,
        heartbeats_continue,
    }
    priority {
        a_request_with_a_threshold_gets_only_the_overflow,
        a_request_may_wait_until_others_are_busy,
        a_lower_priority_number_is_served_first,
        requests_that_do_not_fit_the_policy_are_refused,
        a_client_is_pinned_until_it_is_unpinned,
        a_client_that_stops_pulling_loses_its_pin,
        a_pin_is_removed_with_its_policy,
        a_step_down_keeps_the_pinned_client,
    }
    acks {
        explicit_acks_settle_one_message_each,
        ack_all_settles_everything_before,
        ack_none_needs_no_ack,
        an_unacked_message_is_redelivered_with_its_delivery_count,
        a_nak_redelivers_after_its_delay,
        in_progress_prevents_redelivery,
        a_terminated_message_is_never_redelivered,
        max_deliver_ends_redelivery_with_an_advisory,
        a_stream_may_store_the_advisories_of_its_own_consumer,
        max_ack_pending_holds_deliveries_back,
        a_confirmed_ack_is_seen_in_the_next_info,
    }
    ordering {
        consumer_requests_see_earlier_acks,
        requests_to_a_work_queue_see_earlier_acks,
    }
    dead_letters {
        a_message_that_failed_for_the_last_time_is_stored_once_and_then_settled,
        a_terminated_message_leaves_a_work_queue_as_a_dead_letter,
        a_dead_letter_waits_for_its_stream_and_blocks_nothing,
        dead_letters_are_redriven_to_their_origin,
        a_dead_letter_stays_while_its_stream_would_not_keep_the_message,
        a_dead_letter_is_redriven_only_to_its_own_stream,
        options_that_can_not_be_honored_are_refused,
        a_nak_with_a_delay_frees_its_slot,
    }
    keyed {
        workers_share_a_consumer_and_each_key_stays_in_order,
        a_message_that_waits_for_its_key_blocks_no_other,
    }
    replay {
        replay_begins_at_a_sequence,
        replay_begins_at_a_time,
        replay_begins_with_the_last_the_new_or_the_last_of_each_subject,
    }
    ordered {
        an_ordered_pull_consumer_gives_everything_in_order,
        an_ordered_push_consumer_gives_everything_in_order_and_then_what_is_new,
        a_push_consumer_delivers_to_its_subject_and_to_one_of_its_queue_group,
    }
    kv {
        a_bucket_gets_puts_updates_and_deletes,
        create_and_update_refuse_a_wrong_revision,
        history_keys_and_purge,
        a_watcher_sees_existing_values_and_then_updates,
    }
    objects {
        an_object_comes_back_as_it_was_put,
        objects_are_listed_replaced_and_deleted,
    }
    clients {
        the_command_line_makes_publishes_reads_and_replays,
        the_command_line_keeps_values_by_key,
        nats_py_publishes_consumes_watches_and_replays,
    }
    core {
        a_message_reaches_subscribers_on_any_node,
        wildcards_match_tokens,
        a_queue_group_gets_each_message_once,
        a_request_is_answered_with_headers,
        a_request_without_subscribers_gets_no_responders,
        auto_unsubscribe_takes_effect_after_its_message_count,
        headers_reach_the_other_side,
    }
}
