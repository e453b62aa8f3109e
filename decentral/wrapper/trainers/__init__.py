"""What the callbacks for the trainers of transformers and Lightning share."""
