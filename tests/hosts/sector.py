"""A guest of one disk sector. It writes `boot N` to its serial line, obeys the power button, and echoes keys.

Some keys do more: see `POWER_OFF`, `PANIC`, `FLOOD` and `WRITE`. The BIOS loads it at 0x7C00, with its disk in DL.
"""

POWER_OFF, PANIC, FLOOD, WRITE = b"0", b"1", b"2", b"3"

_TEXT_AT = 0x180
_CODE = """
    31 c0 8e d8 8e c0   # xor ax, ax; mov ds, ax; mov es, ax
    fe 06 85 7d         # inc byte [0x7D85]: the digit of the text
    b8 01 03 b9 01 00   # mov ax, 0x0301; mov cx, 1: write one sector, the first
    b6 00 bb 00 7c      # mov dh, 0; mov bx, 0x7C00
    cd 13               # int 0x13
    ba 02 06 b8 00 01   # mov dx, 0x602; mov ax, 0x100
    ef                  # out dx, ax: ACPI enables the power button
    be 80 7d b1 08      # mov si, 0x7D80; mov cl, 8
    ba f8 03 f3 6e      # mov dx, 0x3F8; rep outsb: the text
wait:
    fb f4               # sti; hlt: until the next tick of the timer
    ba 00 06 ed         # mov dx, 0x600; in ax, dx
    f6 c4 01 75 off     # test ah, 1; jnz off: the button was pressed
    ba fd 03 ec         # mov dx, 0x3FD; in al, dx
    a8 01 74 wait       # test al, 1; jz wait: no key has come
    b2 f8 ec            # mov dl, 0xF8; in al, dx
echo:
    ee                  # out dx, al
    3c 32 74 echo       # cmp al, FLOOD; je echo
    3c 30 74 off        # cmp al, POWER_OFF; je off
    3c 33 74 write      # cmp al, WRITE; je write
    3c 31 75 wait       # cmp al, PANIC; jne wait
    ba 05 05 b0 01 ee   # mov dx, 0x505; mov al, 1; out dx, al: QEMU's panic device
    eb wait             # jmp wait
off:
    ba 04 06 b8 00 20   # mov dx, 0x604; mov ax, 0x2000
    ef eb wait          # out dx, ax: ACPI cuts the power; jmp wait
write:
    b8 01 03 b9 01 04   # mov ax, 0x0301; mov cx, 0x0401: one sector of the fifth cylinder, which needs new space
    ba 80 00 cd 13      # mov dx, 0x80; int 0x13
    b0 21 ba f8 03      # mov al, '!'; mov dx, 0x3F8
    eb echo             # jmp echo
"""


def assemble(code):
    """A word is a byte in hexadecimal, a label with its colon, or the distance of a short jump to a label."""
    words, labels = [], {}
    for word in (word for line in code.splitlines() for word in line.partition("#")[0].split()):
        if word.endswith(":"):
            labels[word[:-1]] = len(words)
        else:
            words.append(word)
    return bytes((labels[word] - end) % 256 if word in labels else int(word, 16) for end, word in enumerate(words, 1))


def _sector(code):
    return (assemble(code).ljust(_TEXT_AT, b"\0") + b"boot 0\r\n").ljust(510, b"\0") + b"\x55\xaa"


_KEYBOARD = """
    b4 01 cd 16 74 wait # mov ah, 1; int 0x16; jz wait: no key has come
    b4 00 cd 16         # mov ah, 0; int 0x16
    ba f8 03            # mov dx, 0x3F8
"""

# The emulator checks no limits of segments, so real mode reaches the TPM's registers.
_TPM = """
    eb wait             # jmp wait
tpm:
    66 bb 00 00 d4 fe   # mov ebx, 0xFED40000
    67 c6 43 08 01      # mov byte [ebx + 8], 1: request the locality
    66 bf 80 00 d4 fe   # mov edi, 0xFED40080: the buffer
    66 89 fe b9 40 00   # mov esi, edi; mov cx, 64
take:
    b2 fd ec a8 01 74 take # mov dl, 0xFD; in al, dx; test al, 1; jz take
    b2 f8 ec 67 aa e2 take # mov dl, 0xF8; in al, dx; stosb; loop take
    67 c6 43 4c 01      # mov byte [ebx + 0x4C], 1: start
busy:
    67 f6 43 4c 01 75 busy # test byte [ebx + 0x4C], 1; jnz busy
    b1 40               # mov cl, 64
give:
    b2 fd ec a8 20 74 give # mov dl, 0xFD; in al, dx; test al, 0x20; jz give
    b2 f8 67 6e e2 give # mov dl, 0xF8; outsb; loop give
wait:
"""

_WRITE_NEXT = """
    80 3e 8f 7d 00 74 idle # cmp byte [0x7D8F], 0; je idle
    b8 00 43 ba 80 00   # mov ax, 0x4300; mov dx, 0x80
    be 90 7d cd 13      # mov si, 0x7D90; int 0x13: write itself to the sector that this packet names
    66 ff 06 98 7d      # inc dword [0x7D98]
idle:
"""
_TOGGLE = """
    3c 35 75 echo       # cmp al, TOGGLE; jne echo
    80 36 8f 7d 01      # xor byte [0x7D8F], 1
"""

SECTOR = _sector(_CODE)
TO_TPM, TPM_BYTES = b"4", 64
TPM_USER = _sector(_CODE.replace("wait:\n", _TPM).replace("echo:\n", "3c 34 74 tpm\necho:\n"))
"""The same guest. After the key `TO_TPM` it passes `TPM_BYTES` bytes to its TPM, and as many of the answer back."""
TOGGLE, NEXT_SECTOR_AT, FIRST_SECTOR = b"5", 0x198, 48 << 10
_WRITING = _CODE.replace("    ba 00 06 ed", _WRITE_NEXT + "    ba 00 06 ed").replace("echo:\n", _TOGGLE + "echo:\n")
_PACKET = bytes.fromhex("10 00 01 00 00 7c 00 00") + FIRST_SECTOR.to_bytes(8, "little")
WRITER = _sector(_WRITING)[:0x190] + _PACKET + SECTOR[0x1A0:]
"""The same guest. The key `TOGGLE` starts and ends a write at each tick. Each sector gets its own number."""
TYPIST = _sector(_CODE[: _CODE.index("    ba fd 03")] + _KEYBOARD + _CODE[_CODE.index("echo:") :])
"""The same guest, which writes the keys of its keyboard to its serial line."""
DEAF = SECTOR.replace(bytes.fromhex("f6 c4 01"), bytes.fromhex("f6 c4 00"))
"""The same guest, which ignores the power button."""

_READ_SECOND_DISK = """
    b8 01 02 b9 01 00   # mov ax, 0x0201; mov cx, 1: read one sector, the first
    ba 81 00 bb 00 80   # mov dx, 0x81; mov bx, 0x8000
    cd 13               # int 0x13
    b0 59 73 say b0 4e  # mov al, 'Y'; jnc say; mov al, 'N'
say:
    ba f8 03 ee         # mov dx, 0x3F8; out dx, al
"""
SECOND_DISK_READER = _sector(_CODE.replace("    ba 02 06", _READ_SECOND_DISK + "    ba 02 06"))
"""The same guest. Before `boot N` it writes `Y` if the BIOS can read a second disk, and `N` if not."""
