//! Signs and verifies JSON Web Tokens (RFC 7519).
//!
//! Tokens are created offline and can be verified by any node that has the public key. Only Ed25519
//! (RFC 8037) is accepted, regardless of the algorithm in the token's header.

use std::sync::Once;
use std::time::Duration;

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, new_error};
use jsonwebtoken::signature::{self, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use super::keys::{PublicKeys, SigningKey};
use super::scope::TokenScope;
use crate::model::Timestamp;
use crate::proto::system::{SystemSet, TokenId};

/// The required claims of a token.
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
pub struct Token {
    pub claims: Claims,
    /// The parsed scopes. Unknown ones are ignored.
    pub scopes: Vec<TokenScope>,
    /// The thumbprint of the key that signed it.
    pub key: String,
}

impl Token {
    pub(super) fn is_revoked(&self, system: &SystemSet) -> bool {
        system.revocations.holds(&self.claims.jti)
    }
}

/// The reason a token was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TokenError {
    #[error("the token is not a JSON Web Token with the claims sub, iat, exp, jti and scope")]
    Malformed,
    #[error("the token needs an id (jti) of 1 to 128 bytes so that it can be revoked")]
    Unnamed,
    #[error("the token was revoked; ask its issuer for a new one")]
    Revoked,
    #[error("the token is not signed with Ed25519 (alg EdDSA)")]
    Algorithm,
    #[error(
        "this node has no public key for the token (auth.keys_dir); its `kid` must match a key's \
         thumbprint"
    )]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token has expired; create a new one with `kvs token new`")]
    Expired,
    #[error("the token is not valid yet (its nbf claim is in the future)")]
    Early,
    #[error(
        "the token is for another audience and cannot be used here; create one without an aud \
         claim"
    )]
    Audience,
    #[error("the token was issued in the future; check the clocks of this node and the issuer")]
    Future,
    #[error("the token is valid for longer than auth.token_lifetime_max allows")]
    TooLong,
}

impl Claims {
    pub(crate) fn check_times(
        &self,
        now: Timestamp,
        lifetime_max: Duration,
        drift_max: Duration,
    ) -> Result<(), TokenError> {
        let (now, drift) = (now.micros() / 1_000_000, drift_max.as_secs());
        if self.exp <= now {
            return Err(TokenError::Expired);
        }
        if self.iat > now.saturating_add(drift) {
            return Err(TokenError::Future);
        }
        if self.exp.saturating_sub(self.iat) > lifetime_max.as_secs() {
            return Err(TokenError::TooLong);
        }
        Ok(())
    }
}

/// Signs `claims`.
///
/// # Errors
/// Fails only if the key is malformed, which [`SigningKey::read`] rules out.
pub fn sign(claims: &Claims, key: &SigningKey) -> Result<String, TokenError> {
    provide();
    let header = Header { kid: Some(key.thumbprint()), ..Header::new(Algorithm::EdDSA) };
    jsonwebtoken::encode(&header, claims, &EncodingKey::from_ed_der(key.der()))
        .map_err(|_| TokenError::Malformed)
}

/// Verifies a token's signature. The caller must still call [`Claims::check_times`].
pub(crate) fn verify(text: &str, keys: &PublicKeys) -> Result<Token, TokenError> {
    provide();
    let header = jsonwebtoken::decode_header(text).map_err(|error| explain(&error))?;
    if header.alg != Algorithm::EdDSA {
        return Err(TokenError::Algorithm);
    }
    let key = header.kid.ok_or(TokenError::UnknownKey)?;
    let public = keys.get(&key).ok_or(TokenError::UnknownKey)?;
    let mut validation = Validation::new(Algorithm::EdDSA);
    // We check `exp` against our own clock on every request. `nbf` only needs checking once.
    (validation.validate_exp, validation.validate_nbf) = (false, true);
    let data = jsonwebtoken::decode::<Claims>(text, &DecodingKey::from_ed_der(public), &validation)
        .map_err(|error| explain(&error))?;
    TokenId::try_from(data.claims.jti.clone()).map_err(|_| TokenError::Unnamed)?;
    let scopes = data.claims.scope.split_ascii_whitespace();
    let scopes = scopes.filter_map(|word| TokenScope::parse(word).ok()).collect();
    Ok(Token { claims: data.claims, scopes, key })
}

/// Returns a token's claims and key id without verifying its signature.
///
/// # Errors
/// Fails if the token is malformed.
pub fn read(text: &str) -> Result<(Claims, Option<String>), TokenError> {
    let header = jsonwebtoken::decode_header(text).map_err(|error| explain(&error))?;
    let data = jsonwebtoken::dangerous::insecure_decode::<Claims>(text);
    data.map(|data| (data.claims, header.kid)).map_err(|_| TokenError::Malformed)
}

fn explain(error: &jsonwebtoken::errors::Error) -> TokenError {
    match error.kind() {
        ErrorKind::InvalidSignature => TokenError::Signature,
        ErrorKind::ImmatureSignature => TokenError::Early,
        ErrorKind::InvalidAudience => TokenError::Audience,
        ErrorKind::InvalidAlgorithm
        | ErrorKind::InvalidAlgorithmName
        | ErrorKind::UnsupportedAlgorithm => TokenError::Algorithm,
        _ => TokenError::Malformed,
    }
}

/// Installs a ring-based crypto provider that supports only Ed25519.
fn provide() {
    static PROVIDED: Once = Once::new();
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |algorithm, key| match algorithm {
            Algorithm::EdDSA => Ok(Box::new(Ed25519Key(key.as_bytes().to_vec()))),
            _ => Err(new_error(ErrorKind::UnsupportedAlgorithm)),
        },
        verifier_factory: |algorithm, key| match algorithm {
            Algorithm::EdDSA => Ok(Box::new(Ed25519Key(key.try_get_as_bytes()?.to_vec()))),
            _ => Err(new_error(ErrorKind::UnsupportedAlgorithm)),
        },
        key_utils: KeyUtils::new_unimplemented(),
    };
    // If the embedding program has already installed a provider, that one is used instead.
    PROVIDED.call_once(|| _ = PROVIDER.install_default());
}

/// A PKCS#8 private key when signing, or a raw public key when verifying.
struct Ed25519Key(Vec<u8>);

impl Signer<Vec<u8>> for Ed25519Key {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&self.0);
        Ok(pair.map_err(|_| signature::Error::new())?.sign(message).as_ref().to_vec())
    }
}

impl JwtSigner for Ed25519Key {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}

impl Verifier<Vec<u8>> for Ed25519Key {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let key = UnparsedPublicKey::new(&ED25519, &self.0);
        key.verify(message, signature).map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for Ed25519Key {
    fn algorithm(&self) -> Algorithm {
        Algorithm::EdDSA
    }
}
