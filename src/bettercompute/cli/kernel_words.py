"""What a support bundle keeps in the kernel's log lines, besides what is safe in any message."""

from __future__ import annotations

from typing import Final

__all__: list[str] = []

# Text whose form or label shows that it comes from the kernel's code, or counts something. Registers and addresses are
# not listed, because they may hold a user's data or reveal the kernel's memory layout.
PATTERN: Final = (
    # A function in a call trace. The name of a BPF program is chosen by whoever loads it.
    r"(?<![\w.])(?!bpf_prog_)[A-Za-z_][\w.]{0,127}\+0x[0-9a-f]{1,6}/0x[0-9a-f]{1,6}\b"
    r"|(?<= at )(?:arch|block|drivers|fs|include|kernel|lib|mm|net|virt)/[\w/-]{1,128}\.[ch]:\d{1,6}\b"
    r"|^Modules linked in:(?: \w+(?:\([A-Z+-]+\))?)+$"
    r"|\b(?:sector|block|inode|failcnt) #?\d{1,15}\b|(?<![\w.-])\d{1,12}(?:kB| ?[mnu]s| pages| bytes)\b"
    # A small value that is padded to 64 bits, such as the offset from a null pointer.
    r"|\b0{12}[0-9a-f]{4}\b"
)

# In lower case. Words with hyphens between them count as one.
WORDS: Final = frozenset(
    word
    for line in (
        # Crashes and stalls.
        "oops tainted taint taints dereference non-canonical smp nopti pti preempt irq irqs hardirqs eflags rsp rax",
        "rbx rcx rdx rsi rdi rbp r08 r09 r10 r11 r12 r13 r14 r15 cr0 cr2 cr3 cr4 knlgs pgd p4d pud pmd not-present",
        "self-detected gp fqs jiffies kthread kworker ksoftirqd swapper workqueue wq hogged hrtimer timekeeping",
        "segfault printk kauditd suppressed out-of-tree",
        # Memory.
        "oom-killer oom-kill total-vm anon-rss file-rss shmem-rss shmem pgtables gfp highuser comp nowarn nodemask",
        "mems memcg failcnt slab reclaimable unreclaimable unevictable pagetables pagecache hugepages kswapd0 vmstat",
        "mem-info dma32",
        # Disks and file systems.
        "seg lblock jbd2 remounting aborting superblock emask sact serr fpdma ncq drdy unc sata scsi cdb hostbyte",
        "driverbyte qid sct dnr blk btrfs csum libceph megaraid mpt3sas",
        # Networks.
        "flooding skb martian br0 br1 ixgbe i40e igb bnxt tg3 r8169 lacp",
        # CPUs, firmware and virtualization.
        "unhandled rdmsr wrmsr msr mmu vmx svm vmcs ept smt ibrs eibrs ibpb bhb ebpf l1tf taa mmio retbleed srso",
        "hw-vuln errata",
    )
    for word in line.split()
)
