//! `token`: makes the keys that sign tokens, and tokens, without asking a node.
//!
//! `http::access` decides what tokens hold. This file decides names and modes of files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use reqwest::Method;
use serde_json::json;

use super::client::{Client, RESPONSE_TIMEOUT};
use super::error::{CliError, Result};
use super::output::{Output, printable};
use super::{block_on, files, note};
use crate::certificate::files::readable_by_others;
use crate::clock::Clock;
use crate::http::bodies::Revocation;
use crate::http::{Claims, SigningKey, TokenScope, read_token, sign_token};
use crate::model::{Timestamp, duration};

const NEW_HELP: &str = "\
Examples:
  kvs token new --key ops.key --scope admin --expires 12h
  kvs token new --key ops.key --scope read:app --scope cas:app/locks --expires 30d --sub worker

Scopes:
  read:PREFIX   read values, lists, histories, watches
  write:PREFIX  write them, too by swaps
  cas:PREFIX    write where the request names the version that it replaces, or none
  metrics       read /metrics
  admin         everything
A prefix covers the keys below it and the key of its name; an empty one, as in `read:`, every key.

A node takes tokens of at most auth.token_lifetime_max (30 days).";

#[derive(Debug, Subcommand)]
pub enum Token {
    /// Make a pair of keys: the private one signs tokens, nodes verify them with the public one
    Key {
        /// File for the private key, as in `ops.key`; the public one goes beside it, to `ops.pub.pem`
        #[arg(long)]
        file: PathBuf,
        /// Overwrite the files: tokens of the old key stay good where its public key does
        #[arg(long)]
        force: bool,
    },
    /// Make a token and print it
    New(New),
    /// Show what a token says; whether it is genuine only a node can tell
    Show {
        /// The token
        // a field `token` would be one with the option `--token`
        #[arg(value_name = "TOKEN")]
        shown: String,
    },
    /// End a token before its time, on every node of the cluster
    ///
    /// Needs a token with the scope `admin`. Requests that wait, and watches, end with the token.
    Revoke {
        /// The token, or its id, which `kvs token show` and `kvs token new -o json` show as jti
        #[arg(value_name = "TOKEN|JTI")]
        revoked: String,
    },
}

#[derive(Debug, Args)]
#[command(after_help = NEW_HELP)]
pub struct New {
    /// The private key that signs it
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// What it allows, as in `read:app`; repeatable
    #[arg(long = "scope", value_name = "SCOPE", required = true, value_parser = TokenScope::parse)]
    scopes: Vec<TokenScope>,
    /// How long it counts, as in `12h`
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    expires: Duration,
    /// Whom it is for; people read it in logs
    #[arg(long = "sub", value_name = "NAME", default_value = "client")]
    subject: String,
}

/// Makes keys or a token, shows one, or revokes it at the node that `open` connects to.
pub fn token(command: &Token, open: impl Fn() -> Result<Client>, out: &mut Output<'_>) -> Result {
    match command {
        Token::Key { file, force } => key(file, *force, out),
        Token::New(args) => new(args, &Clock::system(), out),
        Token::Show { shown } => show(shown, out),
        Token::Revoke { revoked } => block_on(revoke(&open()?, revoked, out)),
    }
}

/// Makes a pair of keys, the private one in `file`; returns where the public one is, beside it.
pub fn write_keys(file: &Path, force: bool) -> Result<PathBuf> {
    let public = file.with_extension("pub.pem");
    let (private_pem, public_pem) = SigningKey::make()
        .map_err(|error| CliError::Usage(format!("cannot make a pair of keys: {error}")))?;
    files::write_pair((&public, &public_pem), (file, &private_pem), force)?;
    Ok(public)
}

fn key(file: &Path, force: bool, out: &mut Output<'_>) -> Result {
    let public = write_keys(file, force)?.display().to_string();
    let private = file.display().to_string();
    out.text_only(&format!("wrote {private}: it signs tokens, so keep it secret"))?;
    let text = format!("wrote {public}: copy it to auth.keys_dir on every node");
    out.json_or_text(json!({ "private": private, "public": public }).to_string(), &text)
}

fn new(args: &New, clock: &Clock, out: &mut Output<'_>) -> Result {
    let key = SigningKey::read(&args.key).map_err(CliError::usage)?;
    if let Some(problem) = readable_by_others(&args.key) {
        note(&problem);
    }
    let now = clock.now().micros() / 1_000_000;
    let scopes: Vec<_> = args.scopes.iter().map(ToString::to_string).collect();
    let claims = Claims {
        sub: args.subject.clone(),
        iat: now,
        exp: now.saturating_add(args.expires.as_secs().max(1)),
        jti: clock.uuid().to_string(),
        scope: scopes.join(" "),
    };
    let token =
        sign_token(&claims, &key).map_err(|error| CliError::Usage(format!("no token: {error}")))?;
    let json = json!({ "token": token, "jti": claims.jti, "expires_at": moment(claims.exp) });
    out.json_or_text(json.to_string(), &token)
}

fn moment(seconds: u64) -> String {
    Timestamp::saturating(seconds.saturating_mul(1_000_000)).rfc3339()
}

fn show(token: &str, out: &mut Output<'_>) -> Result {
    let (claims, key) = read_token(token).map_err(CliError::usage)?;
    let (iat, exp) = (moment(claims.iat), moment(claims.exp));
    if out.is_json() {
        let shown = json!({
            "sub": claims.sub, "jti": claims.jti, "scope": claims.scope, "issued_at": iat,
            "expires_at": exp, "kid": key,
        });
        return out.line(&shown.to_string());
    }
    for (name, value) in [
        ("for", &claims.sub),
        ("allows", &claims.scope),
        ("made at", &iat),
        ("expires at", &exp),
        ("id (jti)", &claims.jti),
        ("key (kid)", &key.unwrap_or_default()),
    ] {
        out.line(&format!("{name:<11}{}", printable(value)))?;
    }
    Ok(())
}

async fn revoke(client: &Client, token: &str, out: &mut Output<'_>) -> Result {
    let body = json!({ "jti": id_of(token)? });
    let request = client.request(Method::POST, "/access/revocations").body(body.to_string());
    let body = client.fetch(request, RESPONSE_TIMEOUT).await?;
    let Revocation { jti, kept_until, .. } = client.parse(&body)?;
    out.json_or_text(
        &body,
        &format!("revoked token {jti}; the revocation is kept until {kept_until}"),
    )
}

/// The id of a token, or the text itself where it is one. What looks like a damaged token is
/// refused: revoking it as an id would end nothing.
fn id_of(text: &str) -> Result<String> {
    match read_token(text) {
        Ok((claims, _)) => Ok(claims.jti),
        Err(_) if Path::new(text).is_file() => Err(CliError::Usage(format!(
            "{0} is a file, and no token; give the token in it: `kvs token revoke \"$(cat {0})\"`",
            printable(text)
        ))),
        Err(_) if !text.starts_with("eyJ") => Ok(text.to_owned()),
        Err(error) => Err(CliError::Usage(format!("{error}; give it whole, or its id (jti)"))),
    }
}
