//! Tokens: JSON Web Tokens (RFC 7519) that are signed with Ed25519 (RFC 8037), and with nothing
//! else, whatever their header says.
//!
//! Made offline by whoever holds a signing key, verified by any node that has its public key. Time
//! is judged by [`TokenRules`], with the clock of the caller.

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

/// What a token says. All are needed; others are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Whom it was made for, for people who read logs.
    pub sub: String,
    /// When it was made, in seconds since 1970.
    pub iat: u64,
    /// When it ends.
    pub exp: u64,
    /// Names this token, to revoke it.
    pub jti: String,
    /// What it allows: scopes, with a space between two.
    pub scope: String,
}

/// A token whose signature is right.
#[derive(Clone, Debug)]
pub struct Token {
    /// What it says.
    pub claims: Claims,
    /// What it allows. A scope that this version does not know allows nothing.
    pub scopes: Vec<TokenScope>,
    /// The thumbprint of the key that signed it.
    pub key: String,
}

impl Token {
    /// Whether an administrator has ended it.
    pub(super) fn is_revoked(&self, system: &SystemSet) -> bool {
        system.revocations.holds(&self.claims.jti)
    }
}

/// Why a token does not count.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TokenError {
    #[error("the token is no JSON Web Token with the claims sub, iat, exp, jti and scope")]
    Malformed,
    #[error("the token has no id (jti) of 1 to 128 bytes, by which it could be revoked")]
    Unnamed,
    #[error("the token was revoked; ask whoever made it for another one")]
    Revoked,
    #[error("the token is not signed with Ed25519 (alg EdDSA)")]
    Algorithm,
    #[error(
        "this node has no public key for the token (auth.keys_dir); its `kid` must be the \
         thumbprint of one"
    )]
    UnknownKey,
    #[error("the signature of the token is wrong")]
    Signature,
    #[error("the token has expired; make a new one with `kvs token new`")]
    Expired,
    #[error("the token does not count yet (its claim nbf is in the future)")]
    Early,
    #[error("the token is for another audience (its claim aud); make one without")]
    Audience,
    #[error("the token was made in the future; one of the two clocks is wrong")]
    Future,
    #[error("the token is valid for longer than auth.token_lifetime_max allows")]
    TooLong,
}

impl Claims {
    /// Whether the token counts now.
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
/// Never for a key that was read or made here.
pub fn sign(claims: &Claims, key: &SigningKey) -> Result<String, TokenError> {
    provide();
    let header = Header { kid: Some(key.thumbprint()), ..Header::new(Algorithm::EdDSA) };
    jsonwebtoken::encode(&header, claims, &EncodingKey::from_ed_der(key.der()))
        .map_err(|_| TokenError::Malformed)
}

/// Verifies the signature of a token by the key that it names. Its times are still to be judged.
pub(crate) fn verify(text: &str, keys: &PublicKeys) -> Result<Token, TokenError> {
    provide();
    let header = jsonwebtoken::decode_header(text).map_err(|error| explain(&error))?;
    if header.alg != Algorithm::EdDSA {
        return Err(TokenError::Algorithm);
    }
    let key = header.kid.ok_or(TokenError::UnknownKey)?;
    let public = keys.get(&key).ok_or(TokenError::UnknownKey)?;
    let mut validation = Validation::new(Algorithm::EdDSA);
    // the library would judge `exp` by a clock of its own; what counts once by `nbf` always does
    (validation.validate_exp, validation.validate_nbf) = (false, true);
    let data = jsonwebtoken::decode::<Claims>(text, &DecodingKey::from_ed_der(public), &validation)
        .map_err(|error| explain(&error))?;
    TokenId::try_from(data.claims.jti.clone()).map_err(|_| TokenError::Unnamed)?;
    let scopes = data.claims.scope.split_ascii_whitespace();
    let scopes = scopes.filter_map(|word| TokenScope::parse(word).ok()).collect();
    Ok(Token { claims: data.claims, scopes, key })
}

/// Reads what a token says, without asking whether that is true.
///
/// # Errors
/// When it is no token of this kind.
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

/// Lets the library use ring, and nothing but Ed25519.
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
    // fails if a program that uses this library has its own, which then counts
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
