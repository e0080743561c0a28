"""What the public callbacks for Hugging Face and Lightning are built from."""
