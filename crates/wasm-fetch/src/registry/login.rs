// SPDX-License-Identifier: Apache-2.0
//! Authentication at an OCI registry: basic, or with a token from the service that the registry names.

use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, Uri};
use http_client::url;
use serde::Deserialize;

use super::{MAX_DOCUMENT_BYTES, document, oversized, parse};
use crate::client::{Client, body_of, invalid_response};
use crate::error::FetchError;

/// A pull secret's entry for one registry.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    Password {
        username: String,
        password: String,
    },
    /// A bearer token for the registry itself.
    Token(String),
    /// Docker's `identitytoken`: an OAuth 2 refresh token for the token service.
    RefreshToken(String),
}

struct TokenService {
    realm: Uri,
    /// The scope and the service, URL-encoded.
    parameters: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// A request for access to one repository.
pub struct Login<'a> {
    pub client: &'a Client,
    /// A URL of the registry.
    pub base: &'a Uri,
    /// For example `repository:NAME:pull`.
    pub scope: String,
    pub credentials: Option<&'a Credentials>,
}

impl Login<'_> {
    /// The answer to the challenge in the headers of a 401 response, if there is one.
    ///
    /// # Errors
    /// If the token service gives no token.
    pub async fn answer(&self, response: &HeaderMap) -> Result<Option<HeaderValue>, FetchError> {
        let bearer = |token: &str| url::sensitive(&format!("Bearer {token}"));
        let basic = match self.credentials {
            Some(Credentials::Token(token)) => return Ok(bearer(token)),
            Some(Credentials::Password { username, password }) => {
                url::basic(&format!("{username}:{password}"))
            }
            Some(Credentials::RefreshToken(_)) | None => None,
        };
        let Some(TokenService {
            realm: url,
            parameters,
        }) = self.token_service(response)?
        else {
            return Ok(basic);
        };

        let answer = if let Some(Credentials::RefreshToken(token)) = self.credentials {
            let form = form_urlencoded::Serializer::for_suffix(parameters, 0)
                .extend_pairs([
                    ("grant_type", "refresh_token"),
                    ("client_id", "culvert"),
                    ("refresh_token", token),
                ])
                .finish();
            self.client.post_form(&url, form, MAX_DOCUMENT_BYTES).await
        } else {
            let separator = if url.query().is_some() { '&' } else { '?' };
            let url = parse(&format!("{url}{separator}{parameters}"))?;
            self.client.get(document(&url, basic.as_ref())).await
        };
        let body = body_of(answer.map_err(|error| oversized(error, &url))?)?;
        let tokens = serde_json::from_slice::<TokenResponse>(&body).ok();
        let token = tokens.and_then(|tokens| {
            let token = tokens.token.filter(|token| !token.is_empty());
            token.or(tokens.access_token)
        });
        let header = token.and_then(|token| bearer(&token));
        let header = header.ok_or_else(|| invalid_response(&url, "no valid token"))?;
        Ok(Some(header))
    }

    /// Where to request a token, if the response has a bearer challenge.
    fn token_service(&self, response: &HeaderMap) -> Result<Option<TokenService>, FetchError> {
        let headers = response.get_all(WWW_AUTHENTICATE).iter();
        let challenge = headers
            .filter_map(|header| http_auth::parse_challenges(header.to_str().ok()?).ok())
            .flatten()
            .find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"));
        let Some(challenge) = challenge else {
            return Ok(None);
        };
        let parameter = |wanted: &str| {
            let mut parameters = challenge.params.iter();
            let found = parameters.find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let realm = parameter("realm").unwrap_or_default();
        let realm = self.client.http.follow(self.base, &realm)?;
        let parameters = form_urlencoded::Serializer::new(String::new())
            .append_pair("scope", &self.scope)
            .extend_pairs(parameter("service").map(|service| ("service", service)))
            .finish();
        Ok(Some(TokenService { realm, parameters }))
    }
}
