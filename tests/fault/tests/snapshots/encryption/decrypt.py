"""Decrypts a backup's data as docs/internals/encryption.md describes, without Spline's code.

Usage: decrypt.py KEY_FILE MANIFEST DATA, where DATA is the object of the volume's first 2 MiB.
"""

import json
import sys
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

UNIT = 512
key_file, manifest, data = (Path(name).read_bytes() for name in sys.argv[1:])

label = json.loads(manifest[32 : 32 + int.from_bytes(manifest[28:32], "little")])
sender, wrapped = (bytes.fromhex(field) for field in label["wrapped_key"].split(":")[4:])
secret = X25519PrivateKey.from_private_bytes(bytes.fromhex(key_file.decode()))
shared = secret.exchange(X25519PublicKey.from_public_bytes(sender))
key = aes_key_unwrap(HKDF(SHA256(), 32, sender, b"spline volume key 1").derive(shared), wrapped)

assert data[0] == 0, "ciphertext does not compress"
for number, at in enumerate(range(1, len(data), UNIT)):
    cipher = Cipher(algorithms.AES(key), modes.XTS(number.to_bytes(16, "little")))
    sys.stdout.buffer.write(cipher.decryptor().update(data[at : at + UNIT].ljust(UNIT, b"\0")))
