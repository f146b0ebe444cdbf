// SPDX-License-Identifier: Apache-2.0
//! Envoy's foreign functions: zlib, signatures, CEL expressions and the declaration of properties.

use std::io::Read;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use flate2::Compression;
use flate2::bufread::{ZlibDecoder, ZlibEncoder};
use foldhash::HashMap;
use l7_rules::attributes::{Expression, Source};
use prost::Message as _;
use wasm::{ForeignCall, Status};

use super::status::UnknownRequests;

/// The limit on the expressions and declarations of one VM.
const MAX_HELD_BYTES: usize = 16 << 20;
const DECLARATION_BYTES: usize = 128;

/// Envoy's `DeclarePropertyArguments`.
#[derive(prost::Message)]
struct Declaration {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "2")]
    readonly: bool,
    #[prost(int32, tag = "5")]
    span: i32,
}

/// The `span` of a value that later requests of the connection can read.
const CONNECTION_SPAN: i32 = 2;

/// Envoy's `VerifySignatureArguments`.
#[derive(prost::Message)]
struct SignedText {
    #[prost(string, tag = "1")]
    hash_function: String,
    #[prost(bytes = "vec", tag = "2")]
    public_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    signature: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    text: Vec<u8>,
}

/// Envoy's `VerifySignatureResult`.
#[derive(prost::Message)]
struct Verification {
    #[prost(bool, tag = "1")]
    result: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// What the foreign functions keep for one VM.
#[derive(Default)]
pub(super) struct ForeignFunctions {
    /// By token, each with its size.
    expressions: HashMap<u32, (Expression, usize)>,
    next_token: u32,
    /// Set for a plugin of another namespace, because a callback's deadline cannot interrupt a search.
    limits_searches: bool,
    declarations: HashMap<String, Declaration>,
    held_bytes: usize,
    /// The most that was ever held, which stays charged to the VM.
    reserved_bytes: usize,
}

impl ForeignFunctions {
    pub(super) fn new(plugin: &wasm::Plugin) -> Self {
        Self {
            limits_searches: plugin.reservation().has_budget(),
            ..Self::default()
        }
    }

    pub(super) fn call(
        &mut self,
        mut call: ForeignCall<'_>,
        attributes: &dyn Source,
        unknown: &UnknownRequests,
    ) -> Result<(), Status> {
        let arguments = call.arguments;
        let token = || {
            arguments
                .try_into()
                .map(u32::from_le_bytes)
                .map_err(|_| Status::BadArgument)
        };
        match call.name {
            b"compress" => read_all(ZlibEncoder::new(arguments, Compression::default()), call)?,
            b"uncompress" => read_all(ZlibDecoder::new(arguments), call)?,
            b"verify_signature" => {
                let signed = SignedText::decode(arguments).map_err(|_| Status::BadArgument)?;
                *call.result = signed.verify().encode_to_vec();
            }
            // The route always follows the edited headers.
            b"clear_route_cache" => {}
            b"declare_property" => self.declare(call, unknown)?,
            b"expr_create" => {
                let parsed = Expression::parse_measured(&String::from_utf8_lossy(arguments));
                let parsed =
                    parsed.inspect_err(|error| unknown.report("expression", error.as_bytes()));
                let (expression, bytes) = parsed.map_err(|_| Status::BadArgument)?;
                self.hold(bytes, &mut call, unknown)?;

                while self.expressions.contains_key(&self.next_token) {
                    self.next_token = self.next_token.wrapping_add(1);
                }
                self.expressions
                    .insert(self.next_token, (expression, bytes));
                call.result.extend(self.next_token.to_le_bytes());
                self.next_token = self.next_token.wrapping_add(1);
            }
            b"expr_evaluate" => {
                let (expression, _) = self.expressions.get(&token()?).ok_or(Status::NotFound)?;
                let evaluate = || expression.eval(attributes);
                let evaluated = if self.limits_searches {
                    l7_rules::limit_searches(evaluate)
                } else {
                    Ok(evaluate())
                };
                let Ok(value) = evaluated else {
                    unknown.report("function", b"expr_evaluate beyond its limit for matches()");
                    return Err(Status::InternalFailure);
                };
                *call.result = value.ok_or(Status::InternalFailure)?.encode();
            }
            b"expr_delete" => {
                self.held_bytes -= self
                    .expressions
                    .remove(&token()?)
                    .map_or(0, |(_, bytes)| bytes)
            }
            name => {
                unknown.report("function", name);
                return Err(Status::NotFound);
            }
        }
        Ok(())
    }

    pub(super) fn is_declared(&self, property: &str) -> bool {
        self.declarations.contains_key(property)
    }

    /// Whether a property keeps its first value.
    pub(super) fn is_read_only(&self, property: &str) -> bool {
        self.declarations
            .get(property)
            .is_some_and(|declaration| declaration.readonly)
    }

    fn declare(
        &mut self,
        mut call: ForeignCall<'_>,
        unknown: &UnknownRequests,
    ) -> Result<(), Status> {
        let declaration = Declaration::decode(call.arguments).map_err(|_| Status::BadArgument)?;
        if declaration.span == CONNECTION_SPAN {
            unknown.report("function", b"declare_property for a whole connection");
            return Err(Status::BadArgument);
        }
        if self.is_declared(&declaration.name) {
            return Err(Status::BadArgument);
        }

        self.hold(
            DECLARATION_BYTES + 2 * declaration.name.len(),
            &mut call,
            unknown,
        )?;
        self.declarations
            .insert(declaration.name.clone(), declaration);
        Ok(())
    }

    fn hold(
        &mut self,
        bytes: usize,
        call: &mut ForeignCall<'_>,
        unknown: &UnknownRequests,
    ) -> Result<(), Status> {
        let total = self.held_bytes + bytes;
        if total > MAX_HELD_BYTES || !(call.reserve)(total.saturating_sub(self.reserved_bytes)) {
            unknown.report(
                "function",
                &[call.name, b" beyond its memory limit"].concat(),
            );
            return Err(Status::InternalFailure);
        }
        self.held_bytes = total;
        self.reserved_bytes = self.reserved_bytes.max(total);
        Ok(())
    }
}

fn read_all(reader: impl Read, call: ForeignCall<'_>) -> Result<(), Status> {
    match reader
        .take(call.max_result_bytes as u64 + 1)
        .read_to_end(call.result)
    {
        Ok(length) if length <= call.max_result_bytes => Ok(()),
        _ => Err(Status::SerializationFailure),
    }
}

impl SignedText {
    /// The key is a `SubjectPublicKeyInfo`, which fits one of the algorithms at most.
    fn verify(&self) -> Verification {
        let algorithms: &[&'static dyn VerificationAlgorithm] =
            match &*self.hash_function.to_ascii_lowercase() {
                "sha1" => &[&signature::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY],
                "sha256" => &[
                    &signature::RSA_PKCS1_2048_8192_SHA256,
                    &signature::ECDSA_P256_SHA256_ASN1,
                    &signature::ECDSA_P384_SHA256_ASN1,
                ],
                "sha384" => &[
                    &signature::RSA_PKCS1_2048_8192_SHA384,
                    &signature::ECDSA_P256_SHA384_ASN1,
                    &signature::ECDSA_P384_SHA384_ASN1,
                ],
                "sha512" => &[
                    &signature::RSA_PKCS1_2048_8192_SHA512,
                    &signature::ECDSA_P521_SHA512_ASN1,
                ],
                _ => &[],
            };

        let result = algorithms.iter().any(|algorithm| {
            UnparsedPublicKey::new(*algorithm, &self.public_key)
                .verify(&self.text, &self.signature)
                .is_ok()
        });
        let error = match algorithms {
            _ if result => "",
            [] => "the hash function is not supported",
            _ => "the signature is not valid, or the key is not supported with this hash function",
        };
        Verification {
            result,
            error: error.to_owned(),
        }
    }
}
