use levee_router::MessageRef;
use levee_router::leaf::encode;
use levee_router::stage::Staged;
use proptest::prelude::*;

use super::*;

const MAX_PAYLOAD: usize = 300;

/// The operations of `input` as it arrives in pieces of `step` bytes, and the error that ends them.
fn decode_all(input: &[u8], step: usize, dialect: Dialect) -> (Vec<Op>, Option<DecodeError>) {
    let (mut ops, mut at, mut arrived) = (Vec::new(), 0, 0);
    loop {
        match decode(&input[..arrived], at, MAX_PAYLOAD, dialect) {
            Ok(Decoded::Op(op, next)) => {
                assert!(at < next && next <= arrived);
                ops.push(op);
                at = next;
            }
            Ok(Decoded::NeedMore(_)) if arrived == input.len() => return (ops, None),
            Ok(Decoded::NeedMore(missing)) => {
                assert!((1..=MAX_PAYLOAD + 2).contains(&missing));
                arrived = input.len().min(arrived + step);
            }
            Err(error) => return (ops, Some(error)),
        }
    }
}

fn word() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(b'!'..=b'~', 1..20)
}

/// Pieces of the protocol in any order, which get past the verb far more often than random bytes do.
fn near_protocol() -> impl Strategy<Value = Vec<u8>> {
    let pieces = [
        "LMSG ",
        "HMSG ",
        "lmsg\t",
        "RMSG ",
        "RS+ ",
        "RS- ",
        "LS+ ",
        "LS- ",
        "PING",
        "INFO ",
        "CONNECT ",
        "-ERR ",
        "+ ",
        "| ",
        "a ",
        "a.> ",
        "0",
        "1 ",
        "2",
        "999999999",
        "\r\n",
        "\n",
        "\r",
        " ",
        "$JS.ACK.S.C.1.2.3.4.5",
        "@",
        "_GR_.",
        ".",
        "LMSG a 0\r\n\r\n",
    ];
    let known = prop::sample::select(pieces.to_vec()).prop_map(|piece| piece.as_bytes().to_vec());
    let piece = prop_oneof![9 => known, 1 => prop::collection::vec(any::<u8>(), 0..4)];
    prop::collection::vec(piece, 0..16).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn any_input_decodes_alike_in_any_pieces_and_yields_no_separators(
        input in prop_oneof![near_protocol(), prop::collection::vec(any::<u8>(), 0..64)],
        step in 1..8_usize,
        dialect in prop::sample::select(vec![Dialect::Leaf, Dialect::Gateway]),
    ) {
        let whole = decode_all(&input, input.len(), dialect);
        prop_assert_eq!(&decode_all(&input, step, dialect), &whole);

        for op in whole.0 {
            // These parts are copied into the control lines of clients.
            let parts = match op {
                Op::Message { publish, queues, .. } => {
                    prop_assert!(!publish.subject.is_empty());
                    prop_assert!(publish.header.len() + publish.payload.len() <= MAX_PAYLOAD);
                    let reply = without_gateway_prefix(publish.reply, &input);
                    let (ack, stored) = split_delivery(reply, &input).unwrap_or((reply, publish.subject));
                    let spans = [publish.subject, ack, stored].map(|span| span.of(&input));
                    spans.into_iter().chain(queue_names(queues, &input)).collect()
                }
                Op::Interest { filter, queue, .. } => vec![filter.of(&input), queue.of(&input)],
                _ => Vec::new(),
            };
            prop_assert!(!parts.concat().iter().any(|byte| b" \t\r\n".contains(byte)));
        }
    }

    #[test]
    fn a_message_arrives_as_it_left(
        to in word(),
        stored in prop::option::of(word()),
        reply in prop::option::of("[a-z+|]{1,4}"),
        queues in prop::collection::vec(word(), 0..3),
        header in prop::collection::vec(any::<u8>(), 0..20),
        payload in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let reply = if stored.is_some() { "$JS.ACK.S@1.C.1.2.3.4.5".to_owned() } else { reply.unwrap_or_default() };
        let subject = stored.as_ref().unwrap_or(&to);
        let message = MessageRef { subject, reply: reply.as_bytes(), header: &header, payload: &payload };
        let mut wire = Vec::new();
        encode::message(&mut wire, &Staged { message, to: &to, tail: &[] }, &header, queues.iter().map(Vec::as_slice));

        let Ok(Decoded::Op(Op::Message { publish, queues: names, .. }, end)) = decode(&wire, 0, MAX_PAYLOAD, Dialect::Leaf) else {
            panic!("{}", wire.escape_ascii());
        };

        let (ack, own) = split_delivery(publish.reply, &wire).unwrap_or((publish.reply, publish.subject));
        let parts = [publish.subject, own, ack, publish.header, publish.payload].map(|span| span.of(&wire));
        prop_assert_eq!(parts, [&to[..], &subject[..], reply.as_bytes(), &header[..], &payload[..]]);
        prop_assert_eq!(queue_names(names, &wire).collect::<Vec<_>>(), queues.iter().map(Vec::as_slice).collect::<Vec<_>>());
        prop_assert_eq!(end, wire.len());
    }
}

#[test]
fn malformed_operations_are_refused_with_their_cause() {
    let long = format!("LS+ {}", "a".repeat(LINE_MAX));
    for (input, error) in [
        ("PUB a 0\r\n\r\n", DecodeError::UnknownOperation),
        ("LS+ a q\r\n", DecodeError::Arguments("LS+")),
        ("LS- a q 1\r\n", DecodeError::Arguments("LS-")),
        ("LMSG 0\r\n", DecodeError::Arguments("LMSG")),
        ("LMSG a -1\r\n", DecodeError::Arguments("LMSG")),
        ("LMSG a r q 0\r\n", DecodeError::Arguments("LMSG")),
        ("HMSG a 2 1\r\n", DecodeError::Arguments("HMSG")),
        ("LMSG a 301\r\n", DecodeError::MaxPayload),
        ("LMSG a 1\r\nxyz", DecodeError::MissingLineEnd),
        (long.as_str(), DecodeError::MaxControlLine),
    ] {
        assert_eq!(decode(input.as_bytes(), 0, MAX_PAYLOAD, Dialect::Leaf), Err(error), "{input:.20}");
    }
}
