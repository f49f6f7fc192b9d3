//! The `aescbc`, `aesgcm` and `secretbox` providers, in kube-apiserver's stored formats.

use aes::{Aes128, Aes192, Aes256};
use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U12;
use aes_gcm::aead::{AeadInOut, KeyInit as _};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeDecrypt as _, BlockModeEncrypt as _, KeyIvInit as _};
use crypto_secretbox::{AeadInPlace as _, KeyInit as _, XSalsa20Poly1305};
use kijabi_common::rng;

const IV_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
const FITS: &str = "the lengths were checked and an object is not that large";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CipherKind {
    /// AES-CBC, which is not authenticated.
    Cbc,
    /// AES-GCM, bound to the object's key in the store.
    Gcm,
    /// XSalsa20 and Poly1305.
    Box,
}

/// A cipher with its key.
pub(crate) enum Cipher {
    /// AES-CBC.
    Cbc(Vec<u8>),
    /// An authenticated cipher.
    Aead {
        cipher: Box<dyn Detached>,
        nonce_bytes: usize,
        /// Whether the object's storage key is used as associated data.
        is_bound: bool,
        tag_is_first: bool,
    },
}

/// An object-safe AEAD with a detached tag.
pub(crate) trait Detached: Send + Sync {
    /// Encrypts in place and returns the tag.
    fn seal(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8]) -> Vec<u8>;

    /// Decrypts in place. Returns false if the tag is wrong.
    fn open(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8], tag: &[u8]) -> bool;
}

impl<Aes> Detached for AesGcm<Aes, U12>
where
    Self: AeadInOut + Send + Sync,
{
    fn seal(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8]) -> Vec<u8> {
        let nonce = nonce.try_into().expect(FITS);
        self.encrypt_inout_detached(nonce, storage_key, bytes.into()).expect(FITS).to_vec()
    }

    fn open(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8], tag: &[u8]) -> bool {
        let (nonce, tag) = (nonce.try_into().expect(FITS), tag.try_into().expect(FITS));
        self.decrypt_inout_detached(nonce, storage_key, bytes.into(), tag).is_ok()
    }
}

/// Its crate has the traits of an older `aead`.
impl Detached for XSalsa20Poly1305 {
    fn seal(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8]) -> Vec<u8> {
        self.encrypt_in_place_detached(nonce.into(), storage_key, bytes).expect(FITS).to_vec()
    }

    fn open(&self, nonce: &[u8], storage_key: &[u8], bytes: &mut [u8], tag: &[u8]) -> bool {
        self.decrypt_in_place_detached(nonce.into(), storage_key, bytes, tag.into()).is_ok()
    }
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher")
    }
}

fn random(bytes: usize) -> Vec<u8> {
    let mut random = vec![0; bytes];
    rng::fill(&mut random);
    random
}

impl Cipher {
    /// `key` must have 16, 24 or 32 bytes for AES, and 32 for secretbox.
    pub(crate) fn new(kind: CipherKind, key: &[u8]) -> Self {
        let cipher: Box<dyn Detached> = match (kind, key.len()) {
            (CipherKind::Cbc, _) => return Self::Cbc(key.to_vec()),
            (CipherKind::Gcm, 16) => {
                Box::new(AesGcm::<Aes128, U12>::new_from_slice(key).expect(FITS))
            }
            (CipherKind::Gcm, 24) => {
                Box::new(AesGcm::<Aes192, U12>::new_from_slice(key).expect(FITS))
            }
            (CipherKind::Gcm, _) => {
                Box::new(AesGcm::<Aes256, U12>::new_from_slice(key).expect(FITS))
            }
            (CipherKind::Box, _) => Box::new(XSalsa20Poly1305::new_from_slice(key).expect(FITS)),
        };
        let is_box = kind == CipherKind::Box;
        let nonce_bytes = if is_box { 24 } else { 12 };
        Self::Aead { cipher, nonce_bytes, is_bound: !is_box, tag_is_first: is_box }
    }

    /// Encrypts the value of `storage_key`.
    pub(crate) fn seal(&self, storage_key: &[u8], value: &[u8]) -> Vec<u8> {
        match self {
            Self::Cbc(key) => {
                let iv = random(IV_BYTES);
                let sealed = match key.len() {
                    16 => cbc::Encryptor::<Aes128>::new_from_slices(key, &iv)
                        .expect(FITS)
                        .encrypt_padded_vec::<Pkcs7>(value),
                    24 => cbc::Encryptor::<Aes192>::new_from_slices(key, &iv)
                        .expect(FITS)
                        .encrypt_padded_vec::<Pkcs7>(value),
                    _ => cbc::Encryptor::<Aes256>::new_from_slices(key, &iv)
                        .expect(FITS)
                        .encrypt_padded_vec::<Pkcs7>(value),
                };
                [iv, sealed].concat()
            }
            Self::Aead { cipher, nonce_bytes, is_bound, tag_is_first } => {
                let (nonce, mut sealed) = (random(*nonce_bytes), value.to_vec());
                let storage_key = if *is_bound { storage_key } else { b"" };
                let tag = cipher.seal(&nonce, storage_key, &mut sealed);
                if *tag_is_first {
                    [nonce, tag, sealed].concat()
                } else {
                    [nonce, sealed, tag].concat()
                }
            }
        }
    }

    /// Decrypts the value of `storage_key`. `None` if another key encrypted it.
    pub(crate) fn open(&self, storage_key: &[u8], stored: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Cbc(key) => {
                let (iv, sealed) = stored.split_at_checked(IV_BYTES)?;
                let opened = match key.len() {
                    16 => cbc::Decryptor::<Aes128>::new_from_slices(key, iv)
                        .ok()?
                        .decrypt_padded_vec::<Pkcs7>(sealed),
                    24 => cbc::Decryptor::<Aes192>::new_from_slices(key, iv)
                        .ok()?
                        .decrypt_padded_vec::<Pkcs7>(sealed),
                    _ => cbc::Decryptor::<Aes256>::new_from_slices(key, iv)
                        .ok()?
                        .decrypt_padded_vec::<Pkcs7>(sealed),
                };
                opened.ok()
            }
            Self::Aead { cipher, nonce_bytes, is_bound, tag_is_first } => {
                let (nonce, rest) = stored.split_at_checked(*nonce_bytes)?;
                let behind = rest.len().checked_sub(TAG_BYTES)?;
                let (tag, sealed) = if *tag_is_first {
                    rest.split_at(TAG_BYTES)
                } else {
                    let (sealed, tag) = rest.split_at(behind);
                    (tag, sealed)
                };
                let mut opened = sealed.to_vec();
                let storage_key = if *is_bound { storage_key } else { b"" };
                cipher.open(nonce, storage_key, &mut opened, tag).then_some(opened)
            }
        }
    }
}
