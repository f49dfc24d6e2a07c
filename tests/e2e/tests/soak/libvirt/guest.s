# A guest of one boot sector. It counts in its memory and in the second sector of its first two disks, which it reads back before each
# write. It prints a dot for each round. After an error, or a number that it has not written last, it prints ! and halts.
	.code16
	xor %ax, %ax
	mov %ax, %ds
round:	mov $0x80, %dl
	call count
	mov $0x81, %dl
	call count
	incl number
	mov $'.', %al
	call print
	sti
	hlt
	jmp round

count:	movl $-1, sector
	mov $0x4200, %ax	# the BIOS reads
	call disk
	mov number, %eax
	cmp %eax, sector
	jne fail
	incl sector
	mov $0x4300, %ax	# the BIOS writes
disk:	mov $request, %si
	int $0x13
	jc fail
	ret

print:	mov $0x3f8, %dx
	out %al, %dx
	ret

fail:	mov $'!', %al
	call print
	cli
	hlt

number:	.long 0
request: .word 16, 1, sector, 0
	.quad 1
	.set sector, 0x9000
	.org 510
	.word 0xaa55
