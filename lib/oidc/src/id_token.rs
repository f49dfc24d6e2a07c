//! Verifies an ID token, and reads who it is about.

use crate::{Error, Registration};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation};
use serde::Deserialize;
use serde_json::Value;

/// By so many seconds the provider's clock may differ.
const LEEWAY_S: u64 = 60;

/// Somebody who has logged in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    /// Their address, user name or id, whichever the provider tells first.
    pub name: String,
    /// Their groups.
    pub groups: Vec<String>,
}

/// The keys of a provider. Some may be of kinds that are unknown here.
#[derive(Deserialize)]
pub(crate) struct Keys {
    keys: Vec<Value>,
}

pub(crate) fn verify(
    token: &str,
    keys: &Keys,
    registration: &Registration,
    nonce: &str,
) -> Result<Person, Error> {
    let header = jsonwebtoken::decode_header(token).map_err(refusal)?;
    let all = keys.keys.iter().filter_map(|key| Jwk::deserialize(key).ok());
    let named = all.filter(|key| header.kid.is_none() || key.common.key_id == header.kid);
    // Everybody can read the set, so a symmetric key in it would prove nothing.
    let key = named
        .filter_map(|key| DecodingKey::from_jwk(&key).ok())
        .find(|key| key.family() != AlgorithmFamily::Hmac && key.family() == header.alg.family())
        .ok_or_else(|| Error::Refused("no key of the provider has signed the ID token".into()))?;

    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&[&registration.issuer]);
    validation.set_audience(&[&registration.client_id]);
    validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    (validation.leeway, validation.validate_nbf) = (LEEWAY_S, true);
    let claims = jsonwebtoken::decode::<Value>(token, &key, &validation).map_err(refusal)?.claims;

    if claims["azp"].as_str().is_some_and(|party| party != registration.client_id) {
        return Err(refusal(ErrorKind::InvalidAudience.into()));
    }
    if claims["nonce"] != nonce {
        return Err(Error::Refused("the ID token belongs to another login".into()));
    }
    Ok(person(&claims, &registration.groups_claim))
}

fn person(claims: &Value, groups_claim: &str) -> Person {
    // Anybody may enter an address that is not theirs.
    let email = claims["email"].as_str().filter(|_| claims["email_verified"] != false);
    let name = email.or(claims["preferred_username"].as_str()).or(claims["sub"].as_str());

    let groups = match &claims[groups_claim] {
        Value::Array(all) => all.as_slice(),
        one => std::slice::from_ref(one),
    };
    Person {
        name: name.unwrap_or_default().to_owned(),
        groups: groups.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
    }
}

fn refusal(error: jsonwebtoken::errors::Error) -> Error {
    Error::Refused(match error.kind() {
        ErrorKind::InvalidAudience => "the ID token is for another audience".into(),
        ErrorKind::InvalidIssuer => "the ID token is from another issuer".into(),
        ErrorKind::ExpiredSignature | ErrorKind::ImmatureSignature => {
            "the ID token has expired, or is not valid yet; check the clocks".into()
        }
        _ => format!("the ID token is not valid: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use jsonwebtoken::{Algorithm, EncodingKey, Header};
    use serde_json::json;

    #[test]
    fn a_token_that_is_signed_with_a_published_secret_is_refused() {
        let registration = Registration {
            issuer: "https://id".into(),
            client_id: "spline".into(),
            client_secret: String::new(),
            redirect_url: String::new(),
            scopes: Vec::new(),
            groups_claim: "groups".into(),
        };
        let claims = json!({ "iss": "https://id", "aud": "spline", "sub": "a", "exp": u32::MAX, "nonce": "n" });
        let secret = EncodingKey::from_secret(&[0; 33]).expect("a key");
        let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &secret);

        let keys = Keys { keys: vec![json!({ "kty": "oct", "k": "A".repeat(44) })] };
        let refusal = verify(&token.expect("is signed"), &keys, &registration, "n").unwrap_err();
        assert!(refusal.to_string().contains("no key of the provider"), "{refusal}");
    }

    #[test]
    fn an_address_that_is_not_verified_names_nobody() {
        let claims = json!({ "sub": "7", "email": "a@b", "email_verified": false, "groups": "x" });
        assert_eq!(
            person(&claims, "groups"),
            Person { name: "7".into(), groups: vec!["x".into()] }
        );
    }
}
