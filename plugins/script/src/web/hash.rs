//! The hash functions behind `crypto.js`.

use hmac::digest::Digest;
use hmac::digest::block_api::BlockSizeUser;
use hmac::{KeyInit, Mac, SimpleHmac};
use lictor_plugin::Result;
use rquickjs::{Object, TypedArray};

use crate::call::{Call, define_function};

/// Defines `update(data)` and `createHmac(key)`, which copy their argument to a byte array, and
/// `digest(algorithm, parts, key)`.
pub fn define_functions(native: &Object<'_>) -> Result<()> {
    define_function(native, "update", |call| call.create_byte_array(&call.argument(0, "the data").secret().bytes()?))?;
    define_function(native, "createHmac", |call| {
        call.create_byte_array(&call.argument(0, "the key").secret().bytes()?)
    })?;
    define_function(native, "digest", digest)
}

fn digest<'js>(call: &Call<'js>) -> Result<TypedArray<'js, u8>> {
    let algorithm = call.argument(0, "the algorithm").secret();
    let key = call.argument(2, "the key");
    let compute = match algorithm.text()?.to_ascii_lowercase().replace('-', "").as_str() {
        "md5" => compute::<md5::Md5>,
        "sha1" => compute::<sha1::Sha1>,
        "sha256" => compute::<sha2::Sha256>,
        "sha384" => compute::<sha2::Sha384>,
        "sha512" => compute::<sha2::Sha512>,
        _ => return Err(algorithm.mismatch_error("md5, sha1, sha256, sha384 or sha512")),
    };
    let mut data = Vec::new();
    for part in call.argument(1, "the data").items()? {
        data.extend(part.bytes()?);
    }
    let key = if key.is_undefined() { None } else { Some(key.bytes()?) };
    call.create_byte_array(&compute(&data, key.as_deref()))
}

/// Returns the hash of `data`, or its HMAC if there is a key.
fn compute<D: Digest + BlockSizeUser>(data: &[u8], key: Option<&[u8]>) -> Vec<u8> {
    let Some(key) = key else { return D::digest(data).to_vec() };
    let hmac = SimpleHmac::<D>::new_from_slice(key).expect("HMAC accepts a key of any length");
    hmac.chain_update(data).finalize().into_bytes().to_vec()
}
