//! The `token` command. Everything except `revoke` works offline.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use reqwest::Method;
use serde_json::json;
use uuid::Uuid;

use super::files;
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT};
use crate::error::{CliError, Result};
use crate::output::{Output, printable};
use crate::words::{format_unix_time, parse_duration};
use crate::{block_on, notice};
use kvs_client::api::Revocation;
use kvs_client::api::request::RevokeBody;
use kvs_core::model::duration;
use kvs_runtime::certificate::files::readable_by_others;
use kvs_runtime::clock::Clock;
use kvs_server::ops::{Claims, SigningKey, TokenError, TokenScope, read_token, sign_token};

/// The default of `auth.token_lifetime_max`.
const LIFETIME_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

const NEW_HELP: &str = "\
Examples:
  kvs token new --key ops.key --scope admin --expires 12h
  kvs token new --key ops.key --scope read:app --scope cas:app/locks --expires 30d --sub worker

Permissions (--scope):
  read:PREFIX   read, list and watch keys, and view their history
  write:PREFIX  write keys, with or without conditions
  cas:PREFIX    write keys only when expecting a specific version or a missing key
  metrics       read /metrics
  admin         full access

The prefix `app` covers the key `app` and every key under it. An empty prefix (`read:`) covers
all keys. Nodes reject tokens with a lifetime above auth.token_lifetime_max (30 days by default).";

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a key pair for signing and verifying tokens
    Key {
        /// Private key file, e.g. `ops.key`. The public key is written next to it as `ops.pub.pem`
        #[arg(long)]
        file: PathBuf,
        /// Overwrite existing files. Old tokens remain valid until you remove the old public key
        /// from the nodes
        #[arg(long)]
        force: bool,
    },
    /// Create a token and print it
    New(New),
    /// Create a token with the subject and permissions of an older one, and print it
    ///
    /// Consul sessions and their locks belong to a token's subject, so a client that switches to
    /// the new token keeps them. The old token stays valid until it expires.
    ///
    /// This command works offline, so it cannot tell whether the old token was revoked. Take the
    /// old token from your own records, not from the person who asks for the renewal.
    Renew(Renew),
    /// Show a token's claims without verifying its signature
    Show {
        /// Token to inspect
        // Naming this field `token` would clash with the global `--token` option.
        #[arg(value_name = "TOKEN")]
        shown: String,
    },
    /// Revoke a token across the whole cluster
    ///
    /// Requires the `admin` permission. Any watches and waiting requests that use the token are
    /// closed.
    Revoke {
        /// The token, or its ID (shown as jti by `kvs token show` and `kvs token new -o json`)
        #[arg(value_name = "TOKEN|JTI", required_unless_present = "jti")]
        revoked: Option<String>,
        /// Revoke this ID as it is, for a token from an issuer whose IDs are not UUIDs. Nodes keep
        /// no list of tokens, so they cannot tell you if the ID is wrong
        #[arg(long, value_name = "ID", conflicts_with = "revoked")]
        jti: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(after_help = NEW_HELP)]
pub(crate) struct New {
    /// Private key to sign the token with
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Permission to grant, e.g. `read:app` (repeatable)
    #[arg(long = "scope", value_name = "SCOPE", required = true, value_parser = TokenScope::parse)]
    scopes: Vec<TokenScope>,
    /// Lifetime of the token, e.g. `12h`
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Duration,
    /// Name of the token's owner, shown in logs [default: the token's id]. Tokens with the same
    /// owner share their Consul sessions
    #[arg(long = "sub", value_name = "NAME")]
    subject: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// Token to renew. It may have expired
    #[arg(value_name = "TOKEN")]
    old: String,
    /// Private key that signed the old token
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Lifetime of the new token [default: that of the old one]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
}

pub(crate) fn token(
    command: &TokenCommand,
    open: impl Fn() -> Result<Client>,
    out: &mut Output<'_>,
) -> Result {
    match command {
        TokenCommand::Key { file, force } => write_key_pair(file, *force, out),
        TokenCommand::New(args) => new(args, out),
        TokenCommand::Renew(args) => renew(args, out),
        TokenCommand::Show { shown } => print_token(shown, out),
        TokenCommand::Revoke { revoked, jti } => {
            let jti =
                jti.clone().map_or_else(|| id_of(revoked.as_deref().unwrap_or_default()), Ok)?;
            block_on(revoke(&open()?, jti, out))
        }
    }
}

/// Generates a private and a public key, in PEM.
pub(crate) fn make_keys() -> Result<(String, String)> {
    SigningKey::generate()
        .map_err(|error| CliError::Usage(format!("cannot generate a key pair: {error}")))
}

fn write_key_pair(file: &Path, force: bool, out: &mut Output<'_>) -> Result {
    let public = file.with_extension("pub.pem");
    let (private_pem, public_pem) = make_keys()?;
    files::write_pair((&public, &public_pem), (file, &private_pem), force)?;
    let public = public.display().to_string();
    let private = file.display().to_string();
    out.text_only(&format!("wrote {private}: it signs tokens, so keep it secret"))?;
    let text = format!("wrote {public}: copy it to auth.keys_dir on every node");
    out.json_or_text(json!({ "private": private, "public": public }).to_string(), &text)
}

fn new(args: &New, out: &mut Output<'_>) -> Result {
    let scopes: Vec<_> = args.scopes.iter().map(ToString::to_string).collect();
    issue(&read_key(&args.key)?, args.subject.clone(), scopes.join(" "), args.expires, out)
}

fn renew(args: &Renew, out: &mut Output<'_>) -> Result {
    let key = read_key(&args.key)?;
    // Otherwise, whoever asks for a renewal could choose the scopes.
    let old = key.verify(args.old.trim()).map_err(|error| match error {
        TokenError::UnknownKey | TokenError::Signature => CliError::Usage(format!(
            "{} has not signed this token; to move a client to another key, run `kvs token new` \
             with the --sub and the scopes that `kvs token show` prints",
            args.key.display()
        )),
        other => CliError::usage(other),
    })?;
    let lifetime = args.expires.unwrap_or(Duration::from_secs(old.exp.saturating_sub(old.iat)));
    issue(&key, Some(old.sub), old.scope, lifetime, out)
}

fn read_key(file: &Path) -> Result<SigningKey> {
    let key = SigningKey::read(file).map_err(CliError::usage)?;
    if let Some(problem) = readable_by_others(file) {
        notice(&problem);
    }
    Ok(key)
}

fn issue(
    key: &SigningKey,
    subject: Option<String>,
    scope: String,
    lifetime: Duration,
    out: &mut Output<'_>,
) -> Result {
    if lifetime > LIFETIME_MAX {
        let default = duration::format(LIFETIME_MAX);
        let needed = duration::format(lifetime);
        notice(&format!(
            "nodes will reject this token unless auth.token_lifetime_max is raised from its \
             default of {default} to at least {needed}"
        ));
    }
    let clock = Clock::system();
    let now = clock.now().seconds();
    let jti = clock.uuid().to_string();
    let claims = Claims {
        sub: subject.unwrap_or_else(|| jti.clone()),
        iat: now,
        exp: now.saturating_add(lifetime.as_secs().max(1)),
        jti,
        scope,
    };
    let token = sign_token(&claims, key);
    let json =
        json!({ "token": token, "jti": claims.jti, "expires_at": format_unix_time(claims.exp) });
    out.json_or_text(json.to_string(), &token)
}

fn print_token(token: &str, out: &mut Output<'_>) -> Result {
    let (claims, key) = read_token(token).map_err(CliError::usage)?;
    let iat = format_unix_time(claims.iat);
    let exp = format_unix_time(claims.exp);
    if out.is_json() {
        let shown = json!({
            "sub": claims.sub, "jti": claims.jti, "scope": claims.scope, "issued_at": iat,
            "expires_at": exp, "kid": key,
        });
        return out.line(&shown.to_string());
    }
    for (name, value) in [
        ("subject", &claims.sub),
        ("scopes", &claims.scope),
        ("issued at", &iat),
        ("expires at", &exp),
        ("id (jti)", &claims.jti),
        ("key (kid)", &key.unwrap_or_default()),
    ] {
        out.line(&format!("{name:<11}{}", printable(value)))?;
    }
    Ok(())
}

async fn revoke(client: &Client, jti: String, out: &mut Output<'_>) -> Result {
    let body = json!(RevokeBody { jti });
    let request =
        NodeRequest::for_this_node(Method::POST, "/access/revocations").body(body.to_string());
    let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
    let Revocation { jti, .. } = client.parse(&body)?;
    out.json_or_text(&body, &format!("revoked token {jti}"))
}

/// Accepts a token or a token ID and returns the ID. Anything else would appear to succeed without
/// revoking anything.
fn id_of(text: &str) -> Result<String> {
    let (text, file) = (text.trim(), text.trim().trim_start_matches('@'));
    // A node compares IDs as text, so another spelling of a UUID would not match.
    if Uuid::try_parse(text).is_ok_and(|id| id.to_string() == text) {
        return Ok(text.to_owned());
    }
    let why = match read_token(text) {
        Ok((claims, _)) => return Ok(claims.jti),
        Err(_) if Path::new(file).is_file() => {
            format!("{0} is a file; try `kvs token revoke \"$(cat {0})\"`", printable(file))
        }
        Err(error) if text.starts_with("eyJ") => {
            format!("{error}; pass the full token or its ID (jti)")
        }
        // The text may be a secret, so it is not repeated.
        Err(_) => "that is neither a token nor a token's ID; pass the full token, or the whole ID \
                   exactly as `kvs token show` prints it. A token cannot be revoked by its subject. \
                   For an ID from another issuer, use --jti"
            .to_owned(),
    };
    Err(CliError::Usage(format!("nothing was revoked: {why}")))
}
