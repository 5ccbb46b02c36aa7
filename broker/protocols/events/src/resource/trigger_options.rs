//! The settings of a trigger that the released [`TriggerSpec`] has no fields for. Users write them into the same document.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use utoipa::openapi::{Components, RefOr, Schema};
use utoipa::{PartialSchema as _, ToSchema};

use super::TriggerSpec;
use crate::Invalid;
use crate::json::convert;

/// The settings that need feature level 6 or later.
#[derive(Clone, Default, PartialEq)]
pub struct TriggerOptions {
    /// `delivery.onOutage`.
    pub on_outage: Option<OnOutage>,
    /// `auth.oauth2`.
    pub oauth2: Option<OAuth2>,
    /// `auth.aws`.
    pub aws: Option<AwsAuth>,
}

impl TriggerOptions {
    /// Reads the document of a trigger.
    pub fn split(document: &Value) -> Result<(TriggerSpec, Self), Invalid> {
        let mut rest = document.clone();
        let options = Self {
            on_outage: take(&mut rest, "delivery", "onOutage")?,
            oauth2: take(&mut rest, "auth", "oauth2")?,
            aws: take(&mut rest, "auth", "aws")?,
        };
        options.aws.iter().try_for_each(AwsAuth::check).map_err(|error| error.within("auth"))?;
        let spec: TriggerSpec = convert(&rest)?;
        let has_fixed = spec.auth.as_ref().is_some_and(|auth| {
            auth.bearer.is_some()
                || auth.basic.is_some()
                || auth.headers.keys().any(|name| name.eq_ignore_ascii_case("authorization"))
        });
        if u8::from(has_fixed) + u8::from(options.oauth2.is_some()) + u8::from(options.aws.is_some()) > 1 {
            return Err(Invalid::at("auth", "only one setting can give a request its Authorization header"));
        }
        Ok((spec, options))
    }

    /// Adds the settings to the schemas of a [`TriggerSpec`].
    pub fn describe(components: &mut Components) {
        for (parent, name, schema) in [
            ("DeliverySpec", "onOutage", OnOutage::schema()),
            ("Auth", "oauth2", OAuth2::schema()),
            ("Auth", "aws", AwsAuth::schema()),
        ] {
            if let Some(RefOr::T(Schema::Object(object))) = components.schemas.get_mut(parent) {
                object.properties.insert(name.to_owned(), schema);
            }
        }
    }
}

/// A `null` is refused: it would pass as unset, although an earlier release can not read the document.
fn take<T: DeserializeOwned>(document: &mut Value, parent: &str, name: &str) -> Result<Option<T>, Invalid> {
    let value = document.get_mut(parent).and_then(|parent| parent.as_object_mut()?.remove(name));
    value.as_ref().map(convert).transpose().map_err(|error| error.within(name).within(parent))
}

/// What happens to events while the sink refuses all of them. By default `deadLetter`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum OnOutage {
    /// They use up their retries.
    DeadLetter,
    /// They wait, and the trigger probes the sink. Only an event that is itself to blame becomes a dead letter.
    Hold,
}

/// OAuth2's client credentials grant.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OAuth2 {
    /// The token endpoint. It needs an address that a sink may have.
    pub token_url: String,
    /// The client.
    pub client_id: String,
    /// Its secret.
    #[schema(write_only)]
    pub client_secret: String,
    /// The scopes, separated by spaces.
    pub scope: Option<String>,
    /// The audience, which some providers require.
    pub audience: Option<String>,
    /// Sends the id and the secret in the form, instead of by Basic authentication.
    #[serde(default)]
    pub credentials_in_body: bool,
    /// The authorities of the token endpoint, in PEM. By default those of the system.
    pub ca: Option<String>,
}

/// AWS Signature Version 4, with either keys or `credentials`. The server's own role is never used.
#[derive(Clone, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AwsAuth {
    /// Such as `lambda` or `kinesis`.
    pub service: String,
    /// Such as `eu-west-1`.
    pub region: String,
    /// The id of the access key.
    pub access_key_id: Option<String>,
    /// Its secret.
    #[schema(write_only)]
    pub secret_access_key: Option<String>,
    /// The token of temporary credentials.
    #[schema(write_only)]
    pub session_token: Option<String>,
    /// The name of an entry in the server's `event_gateway.aws_credentials`, whose keys are renewed. It needs feature level 7.
    pub credentials: Option<String>,
}

impl AwsAuth {
    fn check(&self) -> Result<(), Invalid> {
        match (&self.credentials, &self.access_key_id, &self.secret_access_key, &self.session_token) {
            (None, Some(_), Some(_), _) | (Some(_), None, None, None) => Ok(()),
            _ => {
                Err(Invalid::at("aws", "expected either access_key_id and secret_access_key, or credentials"))
            }
        }
    }
}
