//! Distinguished names: `CN=ann,OU=eng,O=Levee`, as RFC 4514 writes them, the innermost part first.

use std::fmt;

use x509_parser::asn1_rs::{BmpString, Tag};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// A certificate's subject, with its parts in certificate order: outermost first.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DistinguishedName(Vec<Part>);

/// A relative distinguished name: a set of attributes.
type Part = Vec<Attribute>;

#[derive(Clone, Debug, Eq, PartialEq)]
struct Attribute {
    /// A short name such as `CN`, or the OID of a type that has none.
    kind: String,
    value: String,
}

/// Attribute types that nats-server (Go) formats with a short name, in its order, with their OIDs.
const SHORT_NAMES: &[(&str, &str)] = &[
    ("SERIALNUMBER", "2.5.4.5"),
    ("CN", "2.5.4.3"),
    ("OU", "2.5.4.11"),
    ("O", "2.5.4.10"),
    ("POSTALCODE", "2.5.4.17"),
    ("STREET", "2.5.4.9"),
    ("L", "2.5.4.7"),
    ("ST", "2.5.4.8"),
    ("C", "2.5.4.6"),
];

/// Domain component: the only type that may appear in a user name and that Go formats as an OID.
const DOMAIN: &str = "DC";
const DOMAIN_NUMBER: &str = "0.9.2342.19200300.100.1.25";

impl DistinguishedName {
    /// Reads a certificate's subject. `None` if a value uses an obsolete encoding.
    pub(super) fn read(subject: &X509Name<'_>) -> Option<Self> {
        let parts = subject.iter().map(|part| part.iter().map(read).collect::<Option<Part>>());
        parts.collect::<Option<Vec<Part>>>().map(Self)
    }

    /// Parses a user name as a distinguished name. `None` if it is not one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (mut parts, mut part, mut kind, mut value) = (Vec::new(), Part::new(), None, Value::default());
        let mut bytes = text.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b'\\' => value.push_escaped(unescaped(&mut bytes)?),
                b'=' if kind.is_none() => kind = Some(value.take()?.to_uppercase()),
                b',' | b'+' => {
                    part.push(Attribute { kind: kind.take()?, value: value.take()? });
                    if byte == b',' {
                        parts.push(std::mem::take(&mut part));
                    }
                }
                _ => value.push(byte),
            }
        }
        let value = value.take()?;
        // nats-server ignores a comma at the end.
        let ends_with_comma = kind.is_none() && value.is_empty() && part.is_empty() && !parts.is_empty();
        if !ends_with_comma {
            part.push(Attribute { kind: kind?, value });
            parts.push(part);
        }
        parts.reverse();
        Some(Self(parts))
    }

    /// Whether the two have the same parts in the same order.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        self.0.len() == other.0.len()
            && self.0.iter().zip(&other.0).all(|(one, another)| is_same(one, another))
    }

    /// Whether the two have the same parts in any order.
    #[must_use]
    pub fn matches_unordered(&self, other: &Self) -> bool {
        let mut left: Vec<&Part> = other.0.iter().collect();
        let found = self.0.iter().all(|part| {
            let at = left.iter().position(|one| is_same(part, one));
            at.map(|at| left.swap_remove(at)).is_some()
        });
        found && left.is_empty()
    }

    /// The other spellings that nats-server tries when it looks up a user: with the domain components
    /// appended, if there are any, and without.
    #[must_use]
    pub fn alternative_spellings(&self) -> Vec<String> {
        let without = self.format_short_names();
        let domain = self.attributes().filter(|attribute| attribute.kind == DOMAIN);
        let domain: Vec<String> = domain.map(|part| format!("{DOMAIN}={}", part.value)).collect();
        if domain.is_empty() {
            vec![without]
        } else {
            vec![format!("{without},{}", domain.join(",")), without]
        }
    }

    /// Formats the attributes that have a short name in Go, grouped by type.
    fn format_short_names(&self) -> String {
        let mut kinds = Vec::new();
        for (kind, _) in SHORT_NAMES {
            let values = self.attributes().filter(|attribute| attribute.kind == *kind);
            let mut values: Vec<String> = values.map(Attribute::to_string).collect();
            if matches!(*kind, "CN" | "SERIALNUMBER") {
                // These types are single-valued; the last value wins.
                values.drain(..values.len().saturating_sub(1));
            }
            if !values.is_empty() {
                kinds.push(values.join("+"));
            }
        }
        kinds.join(",")
    }

    fn attributes(&self) -> impl DoubleEndedIterator<Item = &Attribute> {
        self.0.iter().flatten()
    }
}

/// Formats the name as nats-server does.
impl fmt::Display for DistinguishedName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts = vec![self.format_short_names()];
        let is_written = |attribute: &Attribute| SHORT_NAMES.iter().any(|(kind, _)| attribute.kind == *kind);
        let others = self.attributes().rev().filter(|attribute| !is_written(attribute));
        texts.extend(others.map(Attribute::to_string));
        texts.retain(|text| !text.is_empty());
        out.write_str(&texts.join(","))
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}=", if self.kind == DOMAIN { DOMAIN_NUMBER } else { self.kind.as_str() })?;
        let last = self.value.len().saturating_sub(1);
        for (at, letter) in self.value.char_indices() {
            let is_special = match letter {
                ',' | '+' | '"' | '\\' | '<' | '>' | ';' => true,
                ' ' => at == 0 || at == last,
                '#' => at == 0,
                _ => false,
            };
            if is_special {
                out.write_str("\\")?;
            }
            write!(out, "{letter}")?;
        }
        Ok(())
    }
}

/// Whether two parts have the same attributes, in any order.
fn is_same(one: &[Attribute], other: &[Attribute]) -> bool {
    one.len() == other.len()
        && one.iter().all(|attribute| other.contains(attribute))
        && other.iter().all(|attribute| one.contains(attribute))
}

fn read(attribute: &AttributeTypeAndValue<'_>) -> Option<Attribute> {
    let number = attribute.attr_type().to_id_string();
    let kind = match SHORT_NAMES.iter().find(|(_, written)| *written == number) {
        Some((kind, _)) => (*kind).to_owned(),
        None if number == DOMAIN_NUMBER => DOMAIN.to_owned(),
        None => number,
    };
    let value = attribute.attr_value();
    let value = match value.tag() {
        // Decoded as Latin-1, as is common practice.
        Tag::T61String => value.data.iter().copied().map(char::from).collect::<String>(),
        Tag::BmpString => BmpString::try_from(value).ok()?.string(),
        _ => attribute.as_str().ok()?.to_owned(),
    };
    Some(Attribute { kind, value })
}

/// Decodes the escape after a backslash: a special character or a hexadecimal byte.
fn unescaped(bytes: &mut std::str::Bytes<'_>) -> Option<u8> {
    let first = bytes.next()?;
    if b" \"#+,;<=>\\".contains(&first) {
        return Some(first);
    }
    let digits = [first, bytes.next()?];
    u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()
}

/// An attribute type or value being parsed. Surrounding spaces are dropped unless escaped.
#[derive(Default)]
struct Value {
    bytes: Vec<u8>,
    /// Length without unescaped trailing spaces.
    length: usize,
}

impl Value {
    fn push(&mut self, byte: u8) {
        if byte != b' ' {
            self.push_escaped(byte);
        } else if !self.bytes.is_empty() {
            self.bytes.push(byte);
        }
    }

    fn push_escaped(&mut self, byte: u8) {
        self.bytes.push(byte);
        self.length = self.bytes.len();
    }

    fn take(&mut self) -> Option<String> {
        let Self { mut bytes, length } = std::mem::take(self);
        bytes.truncate(length);
        String::from_utf8(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::asn1_rs::Any;
    use x509_parser::x509::RelativeDistinguishedName;

    use super::*;

    fn user(text: &str) -> DistinguishedName {
        DistinguishedName::parse(text).unwrap()
    }

    #[test]
    fn names_are_written_as_nats_server_writes_them() {
        let plain = user("CN=\\ x#y\\+z\\ ,OU=b,OU=a,O=M\u{fc}ller\\, Inc,C=DE");
        let domain = user("CN=dan,OU=eng,DC=example,DC=com");

        assert_eq!(plain.to_string(), "CN=\\ x#y\\+z\\ ,OU=a+OU=b,O=M\u{fc}ller\\, Inc,C=DE");
        assert_eq!(plain.alternative_spellings(), [plain.to_string()]);
        assert_eq!(
            domain.to_string(),
            "CN=dan,OU=eng,0.9.2342.19200300.100.1.25=example,0.9.2342.19200300.100.1.25=com"
        );
        assert_eq!(domain.alternative_spellings(), ["CN=dan,OU=eng,DC=com,DC=example", "CN=dan,OU=eng"]);
    }

    #[test]
    fn names_match_with_their_parts_in_any_order() {
        let dan = user("CN=dan,OU=eng,DC=example,DC=com");

        assert!(dan.matches(&user("cn = dan , ou=eng, dc=example,dc=com ")));
        let reordered = user("DC=com,DC=example,OU=eng,CN=dan");
        assert!(!dan.matches(&reordered) && dan.matches_unordered(&reordered));
        for other in
            ["CN=dan", "CN=dan,OU=eng,DC=example,DC=org", "CN=dan,OU=eng,DC=com,DC=com", "CN=dan+OU=eng"]
        {
            assert!(!dan.matches(&user(other)) && !dan.matches_unordered(&user(other)), "{other}");
        }
    }

    #[test]
    fn a_subject_is_what_a_user_writes_with_escapes() {
        let attribute = |number: &str, encoding, text: &'static [u8]| {
            let value = Any::from_tag_and_data(encoding, text);
            AttributeTypeAndValue::new(number.parse().unwrap(), value)
        };
        let read = |parts: Vec<Vec<AttributeTypeAndValue<'_>>>| {
            let parts = parts.into_iter().map(RelativeDistinguishedName::new).collect();
            DistinguishedName::read(&X509Name::new(parts, &[]))
        };

        let subject = read(vec![
            vec![attribute(DOMAIN_NUMBER, Tag::Ia5String, b"com")],
            vec![attribute("2.5.4.10", Tag::T61String, b"M\xFCller, Inc")],
            vec![
                attribute("2.5.4.3", Tag::BmpString, b"\0a\0\xFC"),
                attribute("1.2.3", Tag::Utf8String, b" x+y "),
            ],
        ]);

        let written = "CN=a\\C3\\BC+1.2.3=\\ x\\+y\\ ,O=M\\C3\\BCller\\, Inc,DC=com";
        assert_eq!(subject, Some(user(written)));
        assert_eq!(read(vec![vec![attribute("2.5.4.3", Tag::BitString, b"x")]]), None);
    }

    #[test]
    fn a_comma_at_the_end_is_ignored_unless_it_is_escaped() {
        assert_eq!(user("CN=a,O=b,"), user("CN=a,O=b"));
        assert_eq!(user("CN=a,O=b, "), user("CN=a,O=b"));
        assert_ne!(user("CN=a,O=b\\,"), user("CN=a,O=b"));
    }

    #[test]
    fn other_names_of_users_are_not_distinguished_ones() {
        for text in
            ["", "ann", "ann@example.com", ",", "CN=a,,", "CN=a+", "CN=a,b", "CN=\\", "CN=\\zz", "CN=\\C3"]
        {
            assert_eq!(DistinguishedName::parse(text), None, "{text}");
        }
    }
}
