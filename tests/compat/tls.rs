//! TLS on both servers: what INFO advertises, and how certificates map to users.

use anyhow::Result;
use levee_tests::program::Program;
use levee_tests::raw::Raw;
use levee_tests::secured::Secured;
use levee_tests::{skip, tools};
use rcgen::DnType::{self, CommonName, CustomDnType, OrganizationName, OrganizationalUnitName};
use rcgen::SanType::{self, DnsName, Rfc822Name, URI};
use rcgen::string::Ia5String;
use rcgen::{CertificateParams, DistinguishedName};
use serde_json::{Value, json};

use crate::pair::Differences;

/// A user for each way of mapping a certificate, in `authorization` and in two accounts.
const USERS: &str = r#"
authorization { users: [{ user: "bob.example.com" }, { user: "CN=zoe,O=Shop\\, Inc" }] }
accounts {
  A { users: [{ user: "ann@example.com" }, { user: "CN=dan,OU=eng,DC=example" }, { user: eve, password: eve }] }
  B { users: [{ user: "spiffe://x/cee" }, { user: "OU=ops,CN=fay" }, { user: "CN=gil,OU=a+OU=b" }] }
}
"#;

/// A kind of subject alternative name.
type Kind = fn(Ia5String) -> SanType;

/// Certificate parameters with a subject, outermost part first, and with alternative names.
fn owner(subject: &[(DnType, &str)], others: &[(Kind, &str)]) -> Result<CertificateParams> {
    let mut owner = CertificateParams::default();
    owner.distinguished_name = DistinguishedName::new();
    for (kind, value) in subject {
        owner.distinguished_name.push(kind.clone(), *value);
    }
    for (kind, name) in others {
        owner.subject_alt_names.push(kind((*name).try_into()?));
    }
    Ok(owner)
}

/// The client certificates, by test case name.
fn owners() -> Result<Vec<(&'static str, CertificateParams)>> {
    let nobody = &[(CommonName, "nobody")];
    let domain = CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]);
    // `rcgen` keeps one value per attribute type, and treats this OID as distinct from the named type.
    let another_unit = CustomDnType(vec![2, 5, 4, 11]);
    Ok(vec![
        (
            "email",
            owner(
                nobody,
                &[
                    (Rfc822Name, "x@example.com"),
                    (Rfc822Name, "ann@example.com"),
                    (DnsName, "bob.example.com"),
                ],
            )?,
        ),
        ("host name", owner(nobody, &[(DnsName, "bob.example.com"), (URI, "spiffe://x/cee")])?),
        ("URI", owner(nobody, &[(DnsName, "cee.example.com"), (URI, "spiffe://x/cee")])?),
        ("domain", owner(&[(domain, "example"), (OrganizationalUnitName, "eng"), (CommonName, "dan")], &[])?),
        ("other order", owner(&[(OrganizationalUnitName, "ops"), (CommonName, "fay")], &[])?),
        ("escaped", owner(&[(OrganizationName, "Shop, Inc"), (CommonName, "zoe")], &[])?),
        (
            "two of a kind",
            owner(&[(OrganizationalUnitName, "a"), (another_unit, "b"), (CommonName, "gil")], &[])?,
        ),
        ("common name only", owner(&[(CommonName, "eve")], &[])?),
        ("nobody", owner(nobody, &[])?),
    ])
}

/// Collects the values to compare from one server.
async fn facts(program: Option<Program>) -> Result<Vec<(String, Value)>> {
    let secured = Secured::start(program, "verify_and_map: true\n  timeout: 20", USERS).await?;
    let node = secured.cluster.node(0);
    let raw = Raw::connect(node.address()).await?;
    let told = ["auth_required", "tls_required", "tls_verify", "tls_available"];
    let told: Value = told.iter().map(|name| ((*name).to_owned(), raw.info()[*name].clone())).collect();
    let mut facts = vec![("INFO".to_owned(), told)];
    for (name, owner) in owners()? {
        let own = secured.certify("client", owner)?;
        let shown = match secured.client(Some(&own)).await {
            Err(_) => json!("refused"),
            Ok(client) => {
                let one = node.connection(&client).await?;
                let subject = &one["tls_peer_certs"][0]["subject"];
                json!([one["authorized_user"], one["account"], one["tls_version"], subject])
            }
        };
        facts.push((name.to_owned(), shown));
    }
    Ok(facts)
}

#[tokio::test]
async fn a_certificate_is_the_same_user_on_both_servers() -> Result<()> {
    let Some(program) = tools::nats_server() else {
        let test = "a_certificate_is_the_same_user_on_both_servers";
        return skip::missing(test, "there is no nats-server to compare with");
    };
    let (reference, subject) = (facts(Some(program)).await?, facts(None).await?);

    let mut differences = Differences::default();
    for ((step, reference), (_, subject)) in reference.iter().zip(&subject) {
        differences.compare(step, reference, subject);
    }
    let served = reference.iter().filter(|(_, shown)| shown.is_array()).count();
    assert!(served >= 6, "{reference:?}");
    differences.demand_none()
}
