//! Signs and verifies JSON Web Tokens (RFC 7519).
//!
//! Tokens are created offline and can be verified by any node that has the public key. Only Ed25519
//! is accepted, under the name `EdDSA` (RFC 8037) or `Ed25519` (RFC 9864).

use std::time::Duration;

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::keys::{PublicKeys, SigningKey};
use super::scope::TokenScope;
use kvs_core::model::Timestamp;
use kvs_core::proto::system::{SystemSet, TokenId};

/// The required claims of a token.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The token's owner, shown in logs.
    pub sub: String,
    /// Issue time, in seconds since 1970.
    pub iat: u64,
    /// Expiry time, in seconds since 1970.
    pub exp: u64,
    /// Unique id, used to revoke the token.
    pub jti: String,
    /// Space-separated scopes.
    pub scope: String,
}

/// A token with a verified signature.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub claims: Claims,
    /// The parsed scopes. Unknown ones are ignored.
    pub scopes: Vec<TokenScope>,
    /// The thumbprint of the key that signed it.
    pub key: String,
    /// The optional `nbf` claim, or 0.
    not_before: u64,
}

impl Token {
    pub(super) fn new(claims: Claims, key: String, not_before: u64) -> Self {
        let scopes = claims.scope.split_ascii_whitespace();
        let scopes = scopes.filter_map(|word| TokenScope::parse(word).ok()).collect();
        Self { claims, scopes, key, not_before }
    }

    /// Stands for the scopes of requests without a token, unless there are none.
    pub(super) fn anonymous(scope: &str) -> Option<Self> {
        let (sub, jti, scope) = (String::new(), String::new(), scope.to_owned());
        let token = Self::new(Claims { sub, iat: 0, exp: u64::MAX, jti, scope }, String::new(), 0);
        Some(token).filter(|token| !token.scopes.is_empty())
    }

    /// Every real token has an id. A hub can tell the two apart in the same way.
    pub(super) fn is_anonymous(&self) -> bool {
        self.claims.jti.is_empty()
    }

    pub(crate) fn check_times(
        &self,
        now: Timestamp,
        lifetime_max: Duration,
        drift_max: Duration,
    ) -> Result<(), TokenError> {
        let now = now.seconds();
        let drift = drift_max.as_secs();
        if self.claims.exp <= now {
            return Err(TokenError::Expired);
        }
        if self.claims.iat > now.saturating_add(drift) {
            return Err(TokenError::Future);
        }
        if self.claims.exp.saturating_sub(self.claims.iat) > lifetime_max.as_secs() {
            return Err(TokenError::TooLong);
        }
        if self.not_before > now.saturating_add(drift) {
            return Err(TokenError::Early);
        }
        Ok(())
    }

    pub(super) fn is_revoked(&self, system: &SystemSet) -> bool {
        system.is_revoked(&self.claims.jti)
    }
}

/// The reason a token was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TokenError {
    #[error("the token is not a JSON Web Token")]
    Malformed,
    #[error("the token needs the claim `{0}` as {1}")]
    Claim(&'static str, &'static str),
    #[error("the token requires extensions (crit) that this node does not support")]
    Extensions,
    #[error("the token needs an id (jti) of 1 to 128 bytes so that it can be revoked")]
    Unnamed,
    #[error("the token was revoked; ask its issuer for a new one")]
    Revoked,
    #[error("the token is not signed with Ed25519 (alg EdDSA or Ed25519)")]
    Algorithm,
    #[error(
        "this node has no public key for the token (auth.keys_dir); its `kid` must match a key's \
         thumbprint"
    )]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token has expired (exp); get a new one from `kvs token renew`")]
    Expired,
    #[error("the token is not valid yet (its nbf claim is in the future)")]
    Early,
    #[error(
        "the token is for another audience and cannot be used here; create one without an aud \
         claim"
    )]
    Audience,
    #[error("the token was issued in the future (iat); check the clocks of node and issuer")]
    Future,
    #[error("the token is valid for longer (exp - iat) than auth.token_lifetime_max allows")]
    TooLong,
}

impl Claims {
    /// Returns `exp` as a timestamp.
    pub fn expires_at(&self) -> Timestamp {
        Timestamp::saturating(self.exp.saturating_mul(1_000_000))
    }

    fn parse(claims: &Value) -> Result<Self, TokenError> {
        let text = |name: &'static str| {
            let text = claims.get(name).and_then(Value::as_str);
            text.map(str::to_owned).ok_or(TokenError::Claim(name, "a string"))
        };
        Ok(Self {
            sub: text("sub")?,
            iat: time_claim(claims, "iat")?,
            exp: time_claim(claims, "exp")?,
            jti: text("jti")?,
            scope: text("scope")?,
        })
    }
}

/// Returns a token with these claims.
pub fn sign(claims: &Claims, key: &SigningKey) -> String {
    let header = json!({ "typ": "JWT", "alg": "EdDSA", "kid": key.thumbprint() });
    let encode = |part: Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    let signed = format!("{}.{}", encode(header), encode(json!(claims)));
    let signature = BASE64_URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
    format!("{signed}.{signature}")
}

/// Verifies a token's signature. The caller must still check its times and whether it is revoked.
pub(crate) fn verify(text: &str, keys: &PublicKeys) -> Result<Token, TokenError> {
    let (signed, signature) = text.rsplit_once('.').ok_or(TokenError::Malformed)?;
    let (header, payload) = decode(text)?;
    if !matches!(header.get("alg").and_then(Value::as_str), Some("EdDSA" | "Ed25519")) {
        return Err(TokenError::Algorithm);
    }
    let key = key_id(&header).ok_or(TokenError::UnknownKey)?;
    let public = UnparsedPublicKey::new(&ED25519, keys.get(&key).ok_or(TokenError::UnknownKey)?);
    let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).map_err(|_| TokenError::Signature)?;
    public.verify(signed.as_bytes(), &signature).map_err(|_| TokenError::Signature)?;
    if header.get("crit").is_some() {
        return Err(TokenError::Extensions);
    }
    let has = |name: &str| payload.get(name).is_some_and(|claim| !claim.is_null());
    if has("aud") {
        return Err(TokenError::Audience);
    }
    let not_before = if has("nbf") { time_claim(&payload, "nbf")? } else { 0 };
    let claims = Claims::parse(&payload)?;
    TokenId::try_from(claims.jti.clone()).map_err(|_| TokenError::Unnamed)?;
    Ok(Token::new(claims, key, not_before))
}

/// Returns a token's claims and key id without verifying its signature.
///
/// # Errors
/// Fails if the token is malformed.
pub fn read(text: &str) -> Result<(Claims, Option<String>), TokenError> {
    let (header, payload) = decode(text)?;
    Ok((Claims::parse(&payload)?, key_id(&header)))
}

/// Returns a token's header and payload.
fn decode(text: &str) -> Result<(Value, Value), TokenError> {
    let object = |part: &str| {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(part).ok()?;
        serde_json::from_slice(&bytes).ok().filter(Value::is_object)
    };
    let parts: Vec<_> = text.splitn(4, '.').collect();
    let [header, payload, _] = *parts.as_slice() else { return Err(TokenError::Malformed) };
    object(header).zip(object(payload)).ok_or(TokenError::Malformed)
}

fn key_id(header: &Value) -> Option<String> {
    header.get("kid")?.as_str().map(str::to_owned)
}

/// Reads a time claim, dropping the fraction that RFC 7519 allows.
fn time_claim(claims: &Value, name: &'static str) -> Result<u64, TokenError> {
    let number = claims.get(name).and_then(Value::as_f64);
    let time = number.and_then(|number| Duration::try_from_secs_f64(number).ok());
    time.map(|time| time.as_secs()).ok_or(TokenError::Claim(name, "a number of seconds since 1970"))
}
impl SigningKey {
    /// Returns the claims of a token that this key has signed, whatever its dates are.
    ///
    /// # Errors
    /// Fails if the token is malformed, or has another signature.
    pub fn verify(&self, text: &str) -> Result<Claims, TokenError> {
        Ok(verify(text, &self.public_keys())?.claims)
    }
}
