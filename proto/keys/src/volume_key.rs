//! The key of a volume, and its cipher: AES-256-XTS, which the safe interface of aws-lc lacks.
#![allow(unsafe_code)]

use crate::{CryptoError, KeyId};
use aws_lc_rs::hmac;
use aws_lc_sys as ffi;
use std::ffi::c_int;
use std::fmt;
use std::ptr::{null, null_mut};
use zeroize::Zeroizing;

/// Bytes that are encrypted as one. A unit's number is its offset in the volume, divided by this.
pub const UNIT_BYTES: usize = 512;
pub(crate) const KEY_BYTES: usize = 64;

static ZEROS: [u8; UNIT_BYTES] = [0; UNIT_BYTES];

/// Boxed, so that a move leaves no copy behind.
pub struct VolumeKey(pub(crate) Box<Zeroizing<[u8; KEY_BYTES]>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Encrypt,
    Decrypt,
}

/// The library's state, which it wipes when it is freed. One call has it, so threads share none.
struct Context(*mut ffi::EVP_CIPHER_CTX);

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: it is null or from `EVP_CIPHER_CTX_new`, and is freed only here.
        unsafe { ffi::EVP_CIPHER_CTX_free(self.0) }
    }
}

impl VolumeKey {
    pub(crate) fn zeroed() -> Self {
        Self(Box::new(Zeroizing::new([0; KEY_BYTES])))
    }

    /// A random key.
    pub fn generate() -> Result<Self, CryptoError> {
        let mut key = Self::zeroed();
        aws_lc_rs::rand::fill(&mut key.0[..])?;
        Ok(key)
    }

    /// Its fingerprint.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.0[..])
    }

    /// A key for another purpose, which tells nothing about this one.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0[..]);
        let mut derived = [0; 32];
        derived.copy_from_slice(hmac::sign(&key, purpose.as_bytes()).as_ref());
        derived
    }

    /// Encrypts whole units that begin at `offset` of the volume.
    pub fn encrypt(&self, offset: u64, plain: &[u8]) -> Result<Vec<u8>, CryptoError> {
        self.convert(Direction::Encrypt, offset, plain)
    }

    /// Decrypts them. A unit of zeros was never written, and stays zeros.
    pub fn decrypt(&self, offset: u64, stored: &[u8]) -> Result<Vec<u8>, CryptoError> {
        self.convert(Direction::Decrypt, offset, stored)
    }

    fn convert(&self, to: Direction, offset: u64, input: &[u8]) -> Result<Vec<u8>, CryptoError> {
        let (units, rest) = input.as_chunks::<UNIT_BYTES>();
        if !rest.is_empty() || !offset.is_multiple_of(UNIT_BYTES as u64) {
            return Err(CryptoError);
        }
        let (init, update): (
            unsafe extern "C" fn(_, _, _, _, _) -> c_int,
            unsafe extern "C" fn(_, _, _, _, _) -> c_int,
        ) = match to {
            Direction::Encrypt => (ffi::EVP_EncryptInit_ex, ffi::EVP_EncryptUpdate),
            Direction::Decrypt => (ffi::EVP_DecryptInit_ex, ffi::EVP_DecryptUpdate),
        };

        // SAFETY: it has no precondition.
        let context = Context(unsafe { ffi::EVP_CIPHER_CTX_new() });
        // SAFETY: the context is not null, and the key has the length that this cipher reads.
        let is_ready = !context.0.is_null()
            && unsafe {
                init(context.0, ffi::EVP_aes_256_xts(), null_mut(), self.0.as_ptr(), null()) == 1
            };
        if !is_ready {
            return Err(CryptoError);
        }

        let mut output = Vec::with_capacity(input.len());
        for (number, unit) in (offset / UNIT_BYTES as u64..).zip(units) {
            if to == Direction::Decrypt && *unit == ZEROS {
                output.extend_from_slice(unit);
                continue;
            }
            let (tweak, mut written) = (u128::from(number).to_le_bytes(), 0);
            let (room, length) = (output.spare_capacity_mut().as_mut_ptr(), UNIT_BYTES as c_int);
            // SAFETY: the tweak has the 16 bytes of an IV. `output` has room for all units, and XTS
            // writes as many bytes as it reads.
            let is_done = unsafe {
                init(context.0, null(), null_mut(), null(), tweak.as_ptr()) == 1
                    && update(context.0, room.cast(), &raw mut written, unit.as_ptr(), length) == 1
            };
            if !is_done || written != length {
                return Err(CryptoError);
            }
            // SAFETY: the library has written these bytes.
            unsafe { output.set_len(output.len() + UNIT_BYTES) };
        }
        Ok(output)
    }
}

impl fmt::Debug for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VolumeKey({})", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hex::{self, Hex};

    /// Vectors 10 to 14 of IEEE 1619: each unit's number, and the start of its ciphertext. The
    /// fingerprint of all 512 bytes was computed with OpenSSL.
    #[test]
    fn the_vectors_of_ieee_1619() {
        let digits = "2718281828459045235360287471352662497757247093699959574966967627\
                      3141592653589793238462643383279502884197169399375105820974944592";
        let mut key = VolumeKey::zeroed();
        hex::decode(digits.as_bytes(), &mut key.0[..]).expect("a key");
        let plain = Vec::from_iter((0..UNIT_BYTES).map(|at| at as u8));

        for (number, start, fingerprint) in [
            (0xff, "1c3b3a102f770386e4836c99e370cf9b", "e97e974fa393af79"),
            (0xffff, "77a31251618a15e6b92d1d66dffe7b50", "def4fad29e95dfe1"),
            (0xff_ffff, "e387aaa58ba483afa7e8eb469778317e", "8bf44861a081dd66"),
            (0xffff_ffff, "bf53d2dade78e822a4d949a9bc6766b0", "c706140a11affda7"),
            (0xff_ffff_ffff, "64497e5a831e4a932c09be3e5393376d", "afba71abc4e95b18"),
        ] {
            let stored = key.encrypt(number * 512, &plain).expect("encrypts");
            assert_eq!(Hex(&stored[..16]).to_string(), start);
            assert_eq!(KeyId::of(&stored).to_string(), fingerprint);
            assert_eq!(key.decrypt(number * 512, &stored).as_ref(), Ok(&plain));
        }
    }

    #[test]
    fn units_stand_alone_and_holes_stay_zeros() {
        let key = VolumeKey::generate().expect("a key");
        let mut stored = key.encrypt(1024, &[7; 1536]).expect("encrypts");
        assert_eq!(key.encrypt(2048, &[7; 512]).expect("encrypts"), stored[1024..]);

        stored[512..1024].fill(0);
        assert_eq!(key.decrypt(1024, &stored), Ok([[7; 512], [0; 512], [7; 512]].concat()));
        assert_ne!(key.encrypt(0, &ZEROS).expect("encrypts"), ZEROS);
        assert!(key.encrypt(1, &ZEROS).is_err() && key.decrypt(0, &ZEROS[1..]).is_err());
    }
}
